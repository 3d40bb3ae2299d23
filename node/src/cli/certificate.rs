//! `cybermesh keys certificate`: further certificates of a cluster's authority, and new ones for those that end.

use std::path::PathBuf;

use clap::Args;

use super::failure::Failure;
use super::keys::PassphraseFile;
use super::output::Answer;
use crate::home::Authority;

#[derive(Args)]
pub(super) struct Certificate {
    /// Who it is for.
    name: String,
    /// For a node: host name or address by which clients reach it; may be given again. A client has none.
    #[arg(long)]
    host: Vec<String>,
    /// The authority's key, which `cybermesh init` made; its certificate is beside it.
    #[arg(long, value_name = "FILE", default_value = "administrators/ca.key")]
    ca: PathBuf,
    /// Where certificate, key and the authority's certificate go: a folder that is missing or empty; by default NAME, for a node NAME-tls.
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

impl Certificate {
    pub(super) fn make(&self) -> Result<Answer, Failure> {
        // A folder with the name of a node is usually its home.
        let suffix = if self.host.is_empty() { "" } else { "-tls" };
        let folder = self.dir.clone().unwrap_or_else(|| format!("{}{suffix}", self.name).into());
        let authority = Authority::open(&self.ca, || self.passphrase.read(&self.ca))?;
        authority.issue(&folder, &self.name, &self.host)?;
        let answer = Answer::new(format!("a certificate for {} in {}", self.name, folder.display()));
        Ok(if self.host.is_empty() {
            answer.field("next", "give it to its holder, whose endpoints.json names the folder as `tls`")
        } else {
            answer.field("next", "put it in place of tls/ in the node's home, and start the node again")
        })
    }
}
