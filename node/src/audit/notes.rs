//! Collects the facts that limit an answer: unreachable nodes, deleted lines, and defects.

use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;

/// The notes of one command, each with the name of its log.
#[derive(Default)]
pub(crate) struct Notes {
    notes: Vec<(String, String)>,
    /// The gravest exit code among the notes.
    exit: Option<Exit>,
}

impl Notes {
    /// Adds a fact that is no error, such as the pruning of old data.
    pub(crate) fn inform(&mut self, log: &str, text: &str) {
        self.notes.push((plain(log), plain(text)));
    }

    pub(crate) fn fail(&mut self, log: &str, exit: Exit, text: &str) {
        self.inform(log, text);
        // A failed verification is the gravest, so that no other node can hide it.
        self.exit = self
            .exit
            .into_iter()
            .chain([exit])
            .max_by_key(|exit| (*exit == Exit::VerificationFailed, *exit as u8));
    }

    pub(crate) fn unread(&mut self, log: &str, failure: &Failure) {
        self.fail(log, failure.exit, &format!("not read in full: {failure}"));
    }

    pub(crate) const fn exit(&self) -> Option<Exit> {
        self.exit
    }

    pub(crate) fn lines(&self) -> impl Iterator<Item = String> {
        self.notes.iter().map(|(log, text)| format!("{log}: {text}"))
    }

    /// Adds the notes and their exit code to an answer.
    pub(crate) fn attach(self, answer: Answer) -> Answer {
        let rows = self.notes.into_iter().map(|(log, text)| vec![log, text]).collect();
        let answer = answer.table("notes", &["log", "note"], rows);
        match self.exit {
            Some(exit) => answer.with_exit(exit),
            None => answer,
        }
    }
}

/// Replaces control characters, with which a forged line could drive the terminal.
pub(crate) fn plain(text: &str) -> String {
    text.replace(char::is_control, "?")
}
