//! Builds routes and sinks from the configuration file and from the files that it names. No
//! function connects.

use std::path::Path;

use cybermesh_keys::{KeySet, ReaderKeys};
use cybermesh_service::{Failure, files};
use cybermesh_stores::persons::PersonStore;

use crate::envelope::Envelope;
use crate::error::{SinkSetupError, bad_setting};
use crate::qsl::Qsl;
use crate::sinks::AnySink;
use crate::{Decryptor, EnvelopeSetting, Format, Route, SinkFiles, SinkSettings, parse_settings};

/// Maximum size of the configuration file and of a template, enough for thousands of expressions.
const CONFIG_BYTES_MAX: usize = 1024 * 1024;
const REMEDY: &str = "correct the file of --config; docs/reference/settings.md lists its keys";

/// Opens key files, and may ask a person for their passphrases.
pub trait OpenKeys {
    /// Opens a signing key.
    fn signing(&self, file: &Path) -> Result<KeySet, Failure>;
    /// Opens the keys of a reader.
    fn reading(&self, file: &Path) -> Result<ReaderKeys, Failure>;
}

/// Reads the configuration file, and installs its key exchange for the process.
pub fn settings(file: &Path) -> Result<Vec<SinkSettings>, Failure> {
    let text = files::read(file, CONFIG_BYTES_MAX)?;
    let directory = file.parent().unwrap_or(Path::new("."));
    let sinks = parse_settings(&String::from_utf8_lossy(&text), directory)
        .map_err(|why| Failure::usage(format!("{} is invalid: {why}", file.display()), REMEDY))?;
    for sink in &sinks {
        sink.pqc.install()?;
    }
    Ok(sinks)
}

/// Returns the sink with this name.
pub fn find<'a>(sinks: &'a [SinkSettings], name: &str) -> Result<&'a SinkSettings, Failure> {
    sinks.iter().find(|sink| sink.name == name).ok_or_else(|| {
        let names: Vec<_> = sinks.iter().map(|sink| sink.name.as_str()).collect();
        Failure::usage(
            format!("no sink has the name {name}"),
            format!("use one of: {}", names.join(", ")),
        )
    })
}

/// Returns the route of a sink, which the archive lacks.
pub fn route(settings: &SinkSettings, open_keys: &dyn OpenKeys) -> Result<Option<Route>, Failure> {
    if settings.system.is_archive() {
        return Ok(None);
    }

    let format = match &settings.envelope {
        EnvelopeSetting::Named(name) => Envelope::named(name).map(Format::Template).ok_or_else(|| {
            bad_setting(format!(
                "the envelope {name} is not plain, cloudevents, ocsf, dsmil, qsl or a file ending in .json"
            ))
        }),
        EnvelopeSetting::Inline(template) => Envelope::try_from(template.clone()).map(Format::Template),
        EnvelopeSetting::File(file) => {
            let template = Envelope::parse(&String::from_utf8_lossy(&files::read(file, CONFIG_BYTES_MAX)?));
            template.map(Format::Template).map_err(|why| bad_setting(format!("{}: {why}", file.display())))
        }
        EnvelopeSetting::Qsl(file) => {
            if matches!(file.try_exists(), Ok(false)) {
                let path = file.display();
                let what = format!("sink {}: the `signing_key` {path} does not exist", settings.name);
                let remedy =
                    format!("run `cybermesh key create {path} --role forwarder`; see docs/guides/forward.md");
                return Err(Failure::not_found(what).with_remedy(remedy));
            }
            Qsl::new(open_keys.signing(file)?).map(Format::Qsl)
        }
    };

    let format = format.map_err(|why| invalid(settings, &why))?;
    let decryptor = decryptor(settings, open_keys)?;
    Ok(Some(Route {
        selection: settings.selection.clone(),
        format,
        proof: settings.proof,
        decryptor,
    }))
}

fn decryptor(settings: &SinkSettings, open_keys: &dyn OpenKeys) -> Result<Decryptor, Failure> {
    let persons = settings
        .persons
        .as_ref()
        .map(|(store, directory)| PersonStore::existing(store, directory));
    let keys = settings
        .reader_key
        .as_ref()
        .map(|file| open_keys.reading(file))
        .transpose()?;
    Ok(Decryptor {
        keys,
        reader: settings.reader.clone(),
        persons: persons.transpose()?,
    })
}

/// Creates a sink. The archive has no route, so it decrypts by itself.
pub fn sink(
    settings: &SinkSettings,
    files: &SinkFiles,
    open_keys: &dyn OpenKeys,
) -> Result<AnySink, Failure> {
    let mut sink = AnySink::new(&settings.name, &settings.system, files.path("position"))
        .map_err(|why| invalid(settings, &why))?;
    if let AnySink::Postgres(archive) = &mut sink {
        archive.decryptor = decryptor(settings, open_keys)?;
    }
    Ok(sink)
}

/// Opens the named sink of a configuration file with its route, in order to send single records.
pub fn routed_sink(
    config: &Path,
    name: &str,
    files: &SinkFiles,
    open_keys: &dyn OpenKeys,
) -> Result<(Route, AnySink), Failure> {
    let sinks = settings(config)?;
    let settings = find(&sinks, name)?;
    let route = route(settings, open_keys)?.ok_or_else(|| refuse_archive(name))?;
    Ok((route, sink(settings, files, open_keys)?))
}

/// Explains that an archive takes no single records.
pub fn refuse_archive(name: &str) -> Failure {
    let what = format!("the sink {name} is an archive, which takes only whole heights");
    Failure::usage(what, "name another sink")
}

fn invalid(settings: &SinkSettings, why: &SinkSetupError) -> Failure {
    Failure::usage(format!("sink {}: {why}", settings.name), REMEDY)
}
