//! What a command on the host prints.

use std::fmt;

use cybermesh_service::Exit;

/// The result of a command, for people.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// The summary.
    pub headline: String,
    /// The details, each with its label.
    pub fields: Vec<(&'static str, String)>,
    /// The exit code, unless it is 0.
    pub exit: Option<Exit>,
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self
            .fields
            .iter()
            .map(|(label, _)| label.len())
            .max()
            .unwrap_or_default();
        writeln!(formatter, "{}", self.headline)?;
        for (label, text) in &self.fields {
            writeln!(formatter, "  {label:width$}  {text}")?;
        }
        Ok(())
    }
}
