//! Reads YAML into a tree in which every value knows its position.
//!
//! A scalar stays text until its field asks for a type, so `off` and `1.10` mean what they say. Aliases and tags are
//! refused, which makes time and memory linear in the size of the file.

use std::str::FromStr;

use serde_saphyr::granit_parser::{Event, Marker, Parser, ScalarStyle, Span};
use thiserror::Error;

/// A file has at most 1 MiB, which leaves room for tests and comments beside 64 KiB of policy.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// A valid file has 6 levels of maps and lists. The limit bounds the recursion.
const LEVELS_MAX: usize = 8;

/// A mistake in a policy file.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("line {line}, column {column}: {message}")]
pub struct FileError {
    /// The line, from 1.
    pub line: usize,
    /// The character in the line, from 1.
    pub column: usize,
    /// The mistake and its remedy.
    pub message: String,
}

pub(crate) type Result<T> = std::result::Result<T, FileError>;

/// A value of the file.
pub(crate) struct Yaml<'a> {
    pub(crate) form: Form<'a>,
    start: Marker,
    /// The file from `start` on.
    source: &'a str,
}

pub(crate) enum Form<'a> {
    Empty,
    Text(String),
    List(Vec<Yaml<'a>>),
    Map(Vec<(Yaml<'a>, Yaml<'a>)>),
}

fn error_at(marker: &Marker, message: &str) -> FileError {
    // The message can quote the file, and goes to a terminal.
    let message = message.chars().take(600).map(|c| if c.is_control() { ' ' } else { c }).collect();
    FileError { line: marker.line().max(1), column: marker.col() + 1, message }
}

/// Says that a word is unknown, and names the nearest known word, or else all of them.
pub(crate) fn unknown(what: &str, word: &str, known: &[&str]) -> String {
    let word: String = word.chars().take(64).collect();
    let distance = |name: &str| strsim::osa_distance(&word.to_lowercase(), &name.to_lowercase());
    let is_near = |name: &str| distance(name) <= name.len() / 3 || word.len() > 3 && name.contains(&word);
    match known.iter().filter(|name| is_near(name)).min_by_key(|name| distance(name)) {
        Some(name) => format!("unknown {what} `{word}`; did you mean `{name}`?"),
        None => format!("unknown {what} `{word}`; write one of: {}", known.join(", ")),
    }
}

/// Reads the only document of a file.
pub(crate) fn read(file: &str) -> Result<Yaml<'_>> {
    let of_file = |message: &str| FileError { line: 1, column: 1, message: message.into() };
    if file.len() > FILE_BYTES_MAX {
        return Err(of_file("the file has more than 1 MiB; split it into several policies"));
    }

    let file = file.trim_start_matches('\u{feff}');
    let mut events = Parser::new_from_str(file).map(|event| {
        let hint = "check the indentation, and put 'quotes' around a text that has `: ` or begins with `\"`, `*` or `!`";
        event.map_err(|error| error_at(error.marker(), &format!("invalid YAML: {}; {hint}", error.info())))
    });

    let mut documents = values(&mut events, file, 0)?;
    if let Some(second) = documents.get(1) {
        return Err(second.error("a file has one policy; move this one to a file of its own"));
    }
    documents.pop().ok_or_else(|| of_file("the file is empty; begin it with `policy:`"))
}

/// Reads values up to the end of the present list, map or file.
fn values<'a>(
    events: &mut impl Iterator<Item = Result<(Event<'a>, Span)>>,
    file: &'a str,
    level: usize,
) -> Result<Vec<Yaml<'a>>> {
    let mut found = Vec::new();
    while let Some((event, Span { start, .. })) = events.next().transpose()? {
        if event.is_alias() || event.tag().is_some() {
            let problem = "YAML aliases and tags are not supported; write the value itself, and put 'quotes' around \
                a text that begins with `*` or `!`";
            return Err(error_at(&start, problem));
        }

        let form = match event {
            Event::Scalar { style: ScalarStyle::Plain { implicit: true, .. }, .. } => Form::Empty,
            Event::Scalar { value, .. } => Form::Text(value.into_owned()),
            Event::SequenceStart { .. } | Event::MappingStart { .. } if level == LEVELS_MAX => {
                return Err(error_at(&start, "no field of a policy is nested so deeply; check the brackets"));
            }
            Event::SequenceStart { .. } => Form::List(values(events, file, level + 1)?),
            Event::MappingStart { .. } => {
                let mut parts = values(events, file, level + 1)?.into_iter();
                Form::Map(std::iter::from_fn(|| parts.next().zip(parts.next())).collect())
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => break,
            _ => continue,
        };

        let source = start.byte_offset().and_then(|offset| file.get(offset..)).unwrap_or_default();
        found.push(Yaml { form, start, source });
    }
    Ok(found)
}

impl Yaml<'_> {
    pub(crate) fn error(&self, message: impl AsRef<str>) -> FileError {
        error_at(&self.start, message.as_ref())
    }

    /// Returns an error at a byte of this text. Quotes, escapes and indentation only add to the source, so the
    /// visible characters of the text appear there in order.
    pub(crate) fn error_within(&self, offset: usize, message: &str) -> FileError {
        let mut error = self.error(message);
        let text = self.text().unwrap_or_default().char_indices().take_while(|(index, _)| *index <= offset);
        let mut wanted = text.map(|(_, c)| c).filter(|c| !c.is_whitespace()).peekable();
        let mut line = error.line;
        let mut column = error.column;
        for character in self.source.chars() {
            if wanted.next_if_eq(&character).is_some() {
                (error.line, error.column) = (line, column);
            }
            (line, column) = if character == '\n' { (line + 1, 1) } else { (line, column + 1) };
        }
        error
    }

    pub(crate) fn text(&self) -> Result<&str> {
        match &self.form {
            Form::Text(text) => Ok(text),
            Form::Empty => Err(self.error("the value is missing; write one, or remove the field")),
            _ => Err(self.error("expected one value, not a list or map; put 'quotes' around a text")),
        }
    }

    pub(crate) fn number<T: FromStr>(&self) -> Result<T> {
        let text = self.text()?;
        let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let problem = if is_number { "is too large" } else { "is no whole number, such as 20" };
        text.parse().map_err(|_| self.error(format!("`{text}` {problem}")))
    }

    /// Returns the value that this word names.
    pub(crate) fn choice<'n, T: Copy>(&self, what: &str, all: &[T], name: fn(T) -> &'n str) -> Result<T> {
        let word = self.text()?;
        let names = Vec::from_iter(all.iter().copied().map(name));
        let found = all.iter().copied().find(|value| name(*value) == word);
        found.ok_or_else(|| self.error(unknown(what, word, &names)))
    }

    pub(crate) fn list(&self) -> Result<&[Self]> {
        let Form::List(entries) = &self.form else {
            return Err(self.error("expected a list; write `[a, b]`, or begin each entry with `- `"));
        };
        Ok(entries)
    }

    pub(crate) fn map(&self) -> Result<&[(Self, Self)]> {
        let Form::Map(pairs) = &self.form else {
            return Err(self.error("expected fields; write `name: value`, with a space after the colon"));
        };
        Ok(pairs)
    }

    /// Checks that a map has only the fields in `names`, which spaces separate, and each of them at most once.
    pub(crate) fn allow(&self, names: &str) -> Result<()> {
        let known = Vec::from_iter(names.split_whitespace());
        let mut seen = Vec::new();
        for (key, _) in self.map()? {
            let name = key.choice("field", &known, |name| name)?;
            if seen.contains(&name) {
                return Err(key.error(format!("the field `{name}` appears twice; remove one")));
            }
            seen.push(name);
        }
        Ok(())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Self> {
        self.map().ok()?.iter().find(|(key, _)| key.text() == Ok(name)).map(|(_, value)| value)
    }

    pub(crate) fn required(&self, name: &str) -> Result<&Self> {
        self.get(name).ok_or_else(|| self.error(format!("the field `{name}` is missing; add it")))
    }

    pub(crate) fn optional<T>(&self, name: &str, read: fn(&Self) -> Result<T>) -> Result<Option<T>> {
        self.get(name).map(read).transpose()
    }

    /// Reads the entries of an optional list.
    pub(crate) fn each<T>(&self, name: &str, read: impl FnMut(&Self) -> Result<T>) -> Result<Vec<T>> {
        self.get(name).map_or(Ok(&[][..]), Self::list)?.iter().map(read).collect()
    }

    /// Works like [`Self::each`], and also takes a single value without brackets.
    pub(crate) fn one_or_each<T>(&self, name: &str, read: fn(&Self) -> Result<T>) -> Result<Vec<T>> {
        match self.get(name) {
            Some(single) if single.list().is_err() => Ok(vec![read(single)?]),
            _ => self.each(name, read),
        }
    }

    /// Reads an optional text.
    pub(crate) fn text_or(&self, name: &str, default: &str) -> Result<String> {
        self.get(name).map_or(Ok(default), Self::text).map(String::from)
    }
}
