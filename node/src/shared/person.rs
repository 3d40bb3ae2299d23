//! The option `--persons`, which translates names into pseudonyms. See `docs/guides/encryption.md`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use cybermesh_model::subject::Subject;
use cybermesh_proto::scope::{is_tenant, tenant_of};
use cybermesh_service::credentials::read_text;
use cybermesh_service::{Failure, toml_error};
use cybermesh_stores::persons::{PersonSettings, PersonStore};
use serde::Deserialize;

/// The prefix that marks a text as the name of a person.
pub(crate) const PERSON: &str = "person:";

/// The reason why a rule about a person blocks no login.
pub(crate) const UNENFORCED: &str =
    "agents know no name for a pseudonym; use the plain name with --kind user";

/// The `--persons` option.
#[derive(Args, Default)]
pub(crate) struct PersonsArg {
    /// The gateway's data subject store.
    ///
    /// Accepts a directory, a redis:// URL or a .toml file with a `persons` table. When set,
    /// person:NAME resolves to that data subject's pseudonym.
    #[arg(
        long,
        env = "CYBERMESH_PERSONS",
        value_name = "STORE",
        hide_env_values = true
    )]
    persons: Option<String>,
}

#[derive(Deserialize)]
struct SettingsFile {
    persons: PersonSettings,
}

impl PersonsArg {
    /// Returns the store, if the option is given.
    pub(crate) fn open(&self) -> Result<Option<PersonStore>, Failure> {
        let Some(store) = self.persons.clone().filter(|store| !store.is_empty()) else {
            return Ok(None);
        };
        let file = Path::new(&store);
        if file.extension().is_none_or(|extension| extension != "toml") {
            let settings = PersonSettings {
                store,
                ..PersonSettings::default()
            };
            return PersonStore::existing(&settings, Path::new("")).map(Some);
        }

        let text = read_text(file)?;
        let remedy = "name a file with the table [persons]";
        let settings: SettingsFile = toml::from_str(&text).map_err(|error| {
            Failure::usage(format!("{store}: {}", toml_error(&text, &error)), remedy)
        })?;
        PersonStore::existing(&settings.persons, &file.with_file_name("")).map(Some)
    }

    pub(crate) fn required(&self) -> Result<PersonStore, Failure> {
        let remedy = "name the gateway's store with --persons or CYBERMESH_PERSONS";
        self.open()?
            .ok_or_else(|| Failure::usage("a person's name needs the store of persons", remedy))
    }

    /// Returns a name's pseudonym. With `keep`, a missing secret is created, and the secret lasts
    /// at least that long.
    pub(crate) fn pseudonym(
        &self,
        name: &str,
        scope: Option<&str>,
        keep: Option<Duration>,
    ) -> Result<String, Failure> {
        let store = self.required()?;
        let Some(tenant) = scope.map(tenant_of).filter(|tenant| is_tenant(tenant)) else {
            return Err(Failure::usage(
                "a person belongs to one tenant",
                "name it with --scope or --tenant",
            ));
        };

        if let Some(keep) = keep {
            return Ok(store.retain(tenant, name, keep)?.pseudonym());
        }
        store
            .by_name(tenant, name)?
            .map(|person| person.secret.pseudonym())
            .ok_or_else(|| {
                Failure::not_found(format!("the tenant {tenant} has no person of this name"))
                    .with_remedy("check the name; an erased or expired person has only a pseudonym")
            })
    }

    /// Translates the subject `person:NAME`. A plain name stays, because an agent can enforce only
    /// that.
    pub(crate) fn subject(
        &self,
        subject: Subject,
        scope: Option<&str>,
        keep: Option<Duration>,
    ) -> Result<Subject, Failure> {
        let Some(name) = subject.value.as_str().strip_prefix(PERSON) else {
            return Ok(subject);
        };
        Subject::parse(subject.kind.as_str(), &self.pseudonym(name, scope, keep)?).ok_or_else(
            || Failure::usage("this kind of subject cannot be a person", "use --kind user"),
        )
    }

    /// Translates each `person:NAME` in a policy file. A name ends at its closing quote, or else
    /// with its word.
    pub(crate) fn policy(
        &self,
        text: &str,
        tenant: &str,
        keep: Option<Duration>,
    ) -> Result<String, Failure> {
        let mut translated = String::new();
        for mut rest in text.split_inclusive('\n') {
            let is_comment = rest.trim_start().starts_with('#');
            while let Some((before, after)) = rest.split_once(PERSON).filter(|_| !is_comment) {
                let opening = before.chars().next_back().unwrap_or(' ');
                let is_end = |next: char| match opening {
                    '"' | '\'' => next == opening,
                    _ => next.is_whitespace() || ",]}\"'".contains(next),
                };
                let (name, tail) = after.split_at(after.find(is_end).unwrap_or(after.len()));

                translated.push_str(before);
                if name.is_empty() || opening.is_alphanumeric() {
                    translated.extend([PERSON, name]);
                } else if name.contains(['\\', '\n']) {
                    let what =
                        "a person's name in a policy has a backslash, or lacks its closing quote";
                    let remedy = "write the name without escapes, or write the pseudonym";
                    return Err(Failure::usage(what, remedy));
                } else {
                    translated.push_str(&self.pseudonym(name, Some(tenant), keep)?);
                }
                rest = tail;
            }
            translated.push_str(rest);
        }
        Ok(translated)
    }
}
