//! Generates `docs/reference/settings.md`.
//!
//! The node has a table of its settings, and the options come from `cybermesh --reference`. For the
//! files of gateway and forwarder, this module reads the structs that serde fills, and asks the
//! real parsers for the defaults. A field without a comment, or with an unknown type or attribute,
//! fails the test.

use std::path::Path;

use cybermesh_forward::sinks::System;
use cybermesh_forward::{EnvelopeSetting, parse_settings};
use cybermesh_gateway::{Settings, StartAt};
use cybermesh_harness::cli;
use cybermesh_proto::limits::EVENT_BYTES_MAX;
use cybermesh_server::config::{KEYS, Setting as _};
use cybermesh_service::tls::{Kem, KeyExchange, PqcMode};
use cybermesh_stores::persons::PersonSettings;
use cybermesh_support::assert_generated;
use serde_json::{Value, json};

const INTRODUCTION: &str = "# Settings\n\n\
    This page lists every setting of [node](#node), [gateway](#gateway), [forwarder](#forwarder), [bridge](#bridge) \
    and [agent](#agent). `make bless` generates it from the code.\n\n\
    A node reads `config.toml` in its home, which [variables and flags override](node.md). Gateway and forwarder read \
    the TOML file of `--config`, in which relative paths start at the file's directory. All three refuse unknown keys. \
    Bridge and agent have only options.\n\n\
    An empty default means that the setting is unset. [Expressions and templates](expressions.md) have their own page.\n";
const COLUMNS: &str = "| setting | type | default | meaning |\n|---|---|---|---|\n";

const GATEWAY: &str = include_str!("../../../ingest/gateway/src/settings.rs");
const FORWARDER: &str = include_str!("../../../ingest/forward/src/settings.rs");
/// The other files that declare a table of settings, or an enum of values.
const PARTS: &[&str] = &[
    include_str!("../../../ingest/forward/src/sinks/http.rs"),
    include_str!("../../../ingest/forward/src/sinks/http/flood.rs"),
    include_str!("../../../ingest/gateway/src/rules.rs"),
    include_str!("../../../ingest/gateway/src/source.rs"),
    include_str!("../../../ingest/gateway/src/source_table.rs"),
    include_str!("../../../ingest/mapping/src/transform.rs"),
    include_str!("../../../proto/service/src/credentials.rs"),
    include_str!("../../../ingest/stores/src/persons/mod.rs"),
    include_str!("../../../proto/service/src/tls.rs"),
];

/// One field of a struct.
#[derive(Default)]
struct Setting {
    name: String,
    /// The Rust type, without `Option`.
    rust_type: String,
    meaning: String,
    is_option: bool,
    has_default: bool,
}

/// The configuration file of one component.
struct ConfigFile {
    /// The code that declares `struct File`.
    code: &'static str,
    /// The values that the parser gives to omitted settings, by their full names.
    defaults: Value,
}

impl ConfigFile {
    /// Returns the attributes and the body of an item such as `struct File`.
    fn declaration(&self, item: &str) -> Option<(&str, &str)> {
        let opening = format!("{item} {{\n");
        let (before, after) = [self.code]
            .iter()
            .chain(PARTS)
            .find_map(|code| code.split_once(&opening))?;
        Some((
            before.rsplit_once("#[derive")?.1,
            after.split_once("\n}")?.0,
        ))
    }

    /// Returns the fields of a struct, or `None` for any other type.
    fn settings(&self, rust_type: &str) -> Option<Vec<Setting>> {
        let (attributes, body) = self.declaration(&format!("struct {rust_type}"))?;
        let mut settings = Vec::new();
        let mut next = Setting::default();

        for line in body.lines().map(str::trim) {
            if let Some(comment) = line.strip_prefix("///") {
                next.meaning += comment;
            } else if let Some(name) = between(line, "#[serde(rename = \"", "\")]") {
                next.name = name.into();
            } else if line == "#[serde(default)]" {
                next.has_default = true;
            } else if !line.starts_with("#[serde(deserialize_with") {
                let (name, declared) = line
                    .split_once(": ")
                    .unwrap_or_else(|| panic!("cannot read {line}"));
                assert!(
                    !next.meaning.is_empty(),
                    "{name} of {rust_type} needs a comment"
                );
                if next.name.is_empty() {
                    next.name = name.rsplit(' ').next().unwrap().into();
                }

                let optional = between(declared, "Option<", ">,");
                next.rust_type = optional.unwrap_or(declared.trim_end_matches(',')).into();
                next.is_option = optional.is_some();
                next.has_default |= attributes.contains("serde(default");
                settings.push(std::mem::take(&mut next));
            }
        }
        Some(settings)
    }

    /// Lists the variants of an enum as a file spells them.
    fn variants(&self, rust_type: &str) -> String {
        let declaration = self.declaration(&format!("enum {rust_type}"));
        let (_, body) = declaration
            .unwrap_or_else(|| panic!("add {rust_type} to `form`, or its file to PARTS"));
        let names = body
            .lines()
            .map(str::trim)
            .filter(|line| line.starts_with(char::is_uppercase));
        let names: Vec<_> = names
            .map(|name| format!("`{}`", snake_case(name.trim_end_matches(','))))
            .collect();
        names.join(", ")
    }

    fn form(&self, rust_type: &str) -> String {
        match rust_type {
            "bool" => "true or false".into(),
            "u32" | "u64" | "usize" => "a whole number".into(),
            "LingerMs" => "a whole number from 0 to 5000".into(),
            "NonZeroU16" => "a whole number from 1 to 65535".into(),
            "String" | "RedisUrl" => "a text".into(),
            "Vec<String>" => "a list of texts".into(),
            "PathBuf" => "a path".into(),
            "Vec<PathBuf>" => "a list of paths".into(),
            "SocketAddr" => "an address with its port".into(),
            "Duration" => "a time with its unit".into(),
            "PqcMode" => PqcMode::form(),
            "Kem" => Kem::form(),
            "Expression" => "an expression".into(),
            "Template" => "a template".into(),
            "Value" => "a text or a table".into(),
            "PersonSetting" => "true, a text or a list of texts".into(),
            "Envelope" | "BTreeMap<String, Template>" => "a table of templates".into(),
            "BTreeMap<Field, Template>" => format!("templates for {}", self.variants("Field")),
            other => format!("one of {}", self.variants(other)),
        }
    }

    fn default_of(&self, path: &str, setting: &Setting) -> String {
        let is_collection = setting.rust_type.contains('<');
        match self.defaults.get(path) {
            Some(value) => format!("`{value}`"),
            None if setting.is_option => String::new(),
            None if !setting.has_default => "required".into(),
            None if is_collection => String::new(),
            None => panic!("ask the parser for the default of {path}"),
        }
    }

    /// Renders a table of settings, and then a section for each table within it.
    fn render(&self, prefix: &str, settings: &[Setting]) -> String {
        let mut rows = String::new();
        let mut sections = String::new();

        for setting in settings {
            let path = format!("{prefix}{}", setting.name);
            // These two types only validate the type that they wrap.
            let rust_type = match setting.rust_type.as_str() {
                "Transforms" => "Vec<Transform>",
                "PersonsTable" => "PersonSettings",
                other => other,
            };

            let element = between(rust_type, "Vec<", ">");
            if let Some(inner) = self.settings(element.unwrap_or(rust_type)) {
                let title = if element.is_some() {
                    format!("[[{path}]]")
                } else {
                    format!("[{path}]")
                };
                sections += &format!("\n### `{title}`\n\n{}\n", setting.meaning.trim());
                sections += &self.render(&format!("{path}."), &inner);
            } else {
                let default = self.default_of(&path, setting);
                rows += &row(
                    &setting.name,
                    &self.form(rust_type),
                    &default,
                    &setting.meaning,
                );
            }
        }
        if rows.is_empty() {
            sections
        } else {
            format!("\n{COLUMNS}{rows}{sections}")
        }
    }
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    text.strip_prefix(start)?.strip_suffix(end)
}

fn snake_case(name: &str) -> String {
    let mut words = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !words.is_empty() {
            words.push('_');
        }
        words.push(letter.to_ascii_lowercase());
    }
    words
}

fn row(name: &str, form: &str, default: &str, meaning: &str) -> String {
    let meaning = meaning.trim().replace('\n', "").replace('|', "\\|");
    format!("| `{name}` | {form} | {default} | {meaning} |\n")
}

fn node_tables() -> String {
    let mut text = String::new();
    for keys in KEYS.chunk_by(|left, right| left.section == right.section) {
        text += &format!("\n### `[{}]`\n\n{COLUMNS}", keys[0].section);
        for key in keys {
            let default = match key.default {
                "" => String::new(),
                value => format!("`{}`", (key.form.toml)(value)),
            };
            text += &row(
                key.name.split_once('.').unwrap().1,
                &(key.form.description)(),
                &default,
                key.meaning,
            );
        }
    }
    text
}

fn gateway_defaults() -> Value {
    let text = "network = 'n'\ntenant = 't'\nlisten = '127.0.0.1:1'\n\
        source = [{ number = 1, http = '/h', preset = 'falco' }, { number = 2, socket = 's' }]";
    let settings = Settings::parse(text).unwrap();

    json!({
        "group": settings.group,
        "event_bytes": EVENT_BYTES_MAX,
        "linger_ms": cybermesh_producer::LingerMs::default().period().as_millis() as u64,
        "source.begin": snake_case(&format!("{:?}", StartAt::default())),
        "source.bans": true,
        "source.types": settings.sockets[0].types,
        "source.group_access": settings.sockets[0].group_access,
    })
}

fn forwarder_defaults() -> Value {
    let sink = parse_settings("[[sink]]\nname = 'a'\nhttp = 'http://h'", Path::new("."))
        .unwrap()
        .remove(0);
    let System::Http { format, .. } = sink.system else {
        panic!("the sink is not HTTP")
    };
    let EnvelopeSetting::Named(envelope) = sink.envelope else {
        panic!("the envelope is not built in")
    };

    json!({
        "sink.begin": snake_case(&format!("{:?}", sink.begin)),
        "sink.format": snake_case(&format!("{format:?}")),
        "sink.envelope": envelope,
        "sink.proof": sink.proof,
        "sink.persons": sink.persons.is_some(),
    })
}

fn file_tables(code: &'static str, mut defaults: Value) -> String {
    let persons = PersonSettings::default();
    defaults["persons.store"] = persons.store.into();
    defaults["persons.keep"] = format!("{}d", persons.keep.as_secs_f64() / 86_400.0).into();
    defaults["persons.persons_max"] = persons.persons_max.into();
    defaults["persons.managed"] = persons.managed.into();

    let pqc = KeyExchange::default();
    defaults["pqc.enabled"] = match pqc.mode {
        PqcMode::Require => "require".into(),
        mode => (mode == PqcMode::On).into(),
    };
    defaults["pqc.kem_algorithm"] = format!("{:?}", pqc.kem).replace("MlKem", "ML-KEM-").into();

    let file = ConfigFile { code, defaults };
    file.render("", &file.settings("File").unwrap())
}

/// Takes the options of one command from the reference of all commands.
fn options(reference: &str, command: &str) -> String {
    let (_, rest) = reference.split_once(&format!("\n## {command}\n")).unwrap();
    let (section, _) = rest.split_once("\n## ").unwrap();
    let table = section[section.find("\n|").unwrap()..].replace("](#", "](commands.md#");
    format!("\n### Options of `cybermesh {command}`\n{table}")
}

#[test]
fn generated_page_of_settings_is_current() {
    let reference = cli(".", "--reference").ok().stdout;
    let components = [
        ("Node", "start", node_tables()),
        (
            "Gateway",
            "gateway",
            file_tables(GATEWAY, gateway_defaults()),
        ),
        (
            "Forwarder",
            "forward",
            file_tables(FORWARDER, forwarder_defaults()),
        ),
        ("Bridge", "bridge", String::new()),
        ("Agent", "agent", String::new()),
    ];

    let mut page = INTRODUCTION.to_owned();
    for (title, command, tables) in components {
        page += &format!("\n## {title}\n{tables}{}", options(&reference, command));
    }
    assert_generated("docs/reference/settings.md", page);
}
