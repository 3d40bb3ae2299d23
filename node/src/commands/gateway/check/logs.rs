//! Decides which source reads which files, and opens them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use cybermesh_gateway::{DirectSource, Mapping, Settings, Survey, Transport, read_journal};
use cybermesh_service::Failure;

use super::{Check, INPUT_REMEDY};

const STDIN: &str = "-";

struct ChosenSource<'a> {
    name: &'a str,
    mapping: &'a Mapping,
    /// The logs that the source itself names.
    files: Vec<PathBuf>,
    /// The matches, if the source reads the journal.
    journal: Option<&'a [String]>,
}

impl ChosenSource<'_> {
    const fn has_log(&self) -> bool {
        !self.files.is_empty() || self.journal.is_some()
    }
}

/// Opens the logs of each chosen source. A source without a file reads standard input.
pub(super) fn open<'a>(arguments: &Check, settings: &'a Settings) -> Result<Survey<'a>, Failure> {
    let mut survey = Survey::default();
    let mut opened = BTreeSet::new();
    for ChosenSource {
        name,
        mapping,
        files,
        journal,
    } in chosen_sources(arguments, settings)?
    {
        if let Some(matches) = journal {
            let entries = read_journal(matches).map_err(|error| {
                Failure::usage(format!("cannot read the journal: {error}"), INPUT_REMEDY)
            })?;
            survey.add("journal".into(), mapping, entries);
        }
        for path in files {
            if path == Path::new(STDIN) {
                if io::stdin().is_terminal() {
                    return Err(Failure::usage(
                        "the source has no log to read",
                        INPUT_REMEDY,
                    ));
                }
                survey.add("stdin".into(), mapping, Box::new(io::stdin()));
                continue;
            }

            let file = File::open(&path).map_err(|error| Failure::file(&path, &error))?;
            let metadata = file
                .metadata()
                .map_err(|error| Failure::file(&path, &error))?;
            if metadata.is_dir() {
                let remedy = format!(
                    "name its logs, such as {}",
                    path.join("auth.log*").display()
                );
                return Err(Failure::usage(
                    format!("{} is a directory", path.display()),
                    remedy,
                ));
            }
            // Two patterns can match one file, whose failures must not count twice.
            if opened.insert((name, metadata.dev(), metadata.ino())) {
                survey.add(path, mapping, Box::new(file));
            }
        }
    }
    Ok(survey)
}

/// Returns the sources to check, each with at least one log.
fn chosen_sources<'a>(
    arguments: &Check,
    settings: &'a Settings,
) -> Result<Vec<ChosenSource<'a>>, Failure> {
    let mut sources = Vec::new();
    for source in &settings.sources {
        sources.push(ChosenSource {
            name: &source.topic,
            mapping: &source.mapping,
            files: Vec::new(),
            journal: None,
        });
    }
    for source in &settings.direct {
        sources.push(ChosenSource {
            name: &source.name,
            mapping: &source.mapping,
            files: own_files(arguments, source),
            journal: match &source.transport {
                Transport::Journal(matches) if arguments.log.is_empty() => Some(matches),
                _ => None,
            },
        });
    }

    let names = sources
        .iter()
        .map(|source| source.name)
        .collect::<Vec<_>>()
        .join(", ");
    let ambiguous = |what| Failure::usage(what, format!("pass --source with one of: {names}"));
    sources.retain(|source| {
        arguments
            .source
            .as_deref()
            .is_none_or(|wanted| wanted == source.name)
    });

    match sources.as_mut_slice() {
        [] => return Err(ambiguous("no source has this name")),
        [only] => {
            only.files.extend(arguments.log.iter().cloned());
            if !only.has_log() {
                only.files.push(STDIN.into());
            }
        }
        several if !arguments.log.is_empty() || several.iter().any(|source| !source.has_log()) => {
            return Err(ambiguous("the log could belong to several sources"));
        }
        _ => {}
    }
    Ok(sources)
}

/// Returns the files of a preset's option, or the file that a source of --config follows unless
/// other logs are named.
fn own_files(arguments: &Check, source: &DirectSource) -> Vec<PathBuf> {
    let is_file = matches!(source.transport, Transport::File);
    if let Some(config) = &arguments.sources.config {
        let is_used = is_file && arguments.log.is_empty();
        return if is_used {
            vec![config.with_file_name("").join(&source.name)]
        } else {
            Vec::new()
        };
    }

    let presets = arguments.sources.presets();
    let option = presets
        .iter()
        .find(|(preset, _)| Some(*preset) == source.mapping.preset());
    // The first value may be `journal`.
    option
        .iter()
        .flat_map(|(_, places)| *places)
        .skip(usize::from(!is_file))
        .map(PathBuf::from)
        .collect()
}
