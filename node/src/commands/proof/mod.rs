//! `cybermesh proof`: saves, verifies and shows proofs.

mod state;
mod verify;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_client::ProvenItem;
use cybermesh_console::verify_page;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::receipt::Receipt;
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};

use crate::shared::nodes::NodeArgs;
use crate::shared::outcome::{describe, identity};
use crate::terminal::{Answer, Format};

/// Save receipts, verify proofs offline, and show proven rows and blocks.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Save a receipt, a portable proof of an event or change and its outcome.
    Save(Save),
    /// Verify a receipt, an auditor's records, a fork or a snapshot offline.
    ///
    /// Exits with code 0 only if the proof is valid. A receipt certified by a past validator set
    /// results in exit code 6, unless --log confirms it or you pass --accept-retired-keys.
    Verify(verify::Verify),
    /// Show a proven state row, or a block and the outcomes of its items.
    ///
    /// KIND and VALUE can be a subject as it appears in events (`ip 10.0.0.5`, `host evil.example`,
    /// `user mallory`), `key KID`, `conduct KID`, `stream KID/N`, `reader NAME` with `--tenant`,
    /// `epoch N`, `parameters` or `block HEIGHT`. KID is a key ID from `key list`. Without a
    /// height, `block` shows the latest certified block.
    Show(state::Show),
}

#[derive(Args)]
struct Save {
    /// An item's ID (at least 8 digits), or an event file.
    ///
    /// Use `event list` to find event IDs and `gov list` to find change IDs.
    #[arg(required_unless_present = "page")]
    item: Option<String>,
    /// File to create, or `-` for stdout.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Omit the event's payload.
    ///
    /// The receipt still verifies and includes the payload's hash.
    #[arg(long)]
    without_payload: bool,
    /// Instead of a receipt, save a web page that verifies receipts offline.
    ///
    /// The page's SHA-256 hash is printed.
    #[arg(long, conflicts_with_all = ["item", "without_payload"])]
    page: bool,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    match &arguments.command {
        Command::Save(save) => {
            let answer = if save.page {
                write_page(&save.out)
            } else {
                write_receipt(save)
            }?;
            Ok(if save.out == Path::new("-") {
                Answer::empty()
            } else {
                answer
            })
        }
        Command::Verify(arguments) => verify::run(arguments),
        Command::Show(arguments) => state::run(arguments),
    }
}

fn write_receipt(save: &Save) -> Result<Answer, Failure> {
    let cluster = save.nodes.find()?;
    let prefix = identity(save.item.as_deref().unwrap_or_default())?;
    let proven = block_on(cluster.read(async |mut client| {
        let id = prefix.item(&mut client).await?;
        Ok(client
            .past_item(id)
            .await?
            .ok_or_else(|| client.no_outcome(id))?)
    }))?;
    let receipt = if save.without_payload {
        without_payload(&proven)?
    } else {
        proven.receipt.clone()
    };
    files::create(&save.out, &receipt)?;

    Ok(describe(&proven)
        .field("receipt", save.out.display().to_string())
        .field_as("bytes", receipt.len().to_string(), receipt.len())
        .field(
            "next",
            format!(
                "cybermesh proof verify {} --genesis {}",
                save.out.display(),
                cluster.chain
            ),
        ))
}

/// Returns the receipt of an event without the event's payload.
fn without_payload(proven: &ProvenItem) -> Result<Vec<u8>, Failure> {
    let kind = proven.item.kind();
    if kind != ItemKind::Event {
        let what = format!("the receipt of a {} item needs all its bytes", kind.name());
        return Err(Failure::usage(what, "leave --without-payload out"));
    }
    let receipt = decode_canonical::<Receipt>(&proven.receipt);
    let mut receipt =
        receipt.map_err(|refusal| Failure::failed_check("cannot decode the receipt", refusal))?;
    receipt.leaf = receipt.leaf.without_payload();
    Ok(encode_canonical(&receipt))
}

fn write_page(out: &Path) -> Result<Answer, Failure> {
    let page = verify_page().ok_or_else(|| {
        Failure::not_found("the verifier for browsers hasn't been built")
            .with_remedy("wait for `make demo` to finish it; or run `rustup target add wasm32-unknown-unknown`, and then `make install`")
    })?;
    files::create(out, page.as_bytes())?;
    Ok(Answer::new(format!("wrote {}", out.display()))
        .field("sha256", sha256(&[page.as_bytes()]).to_string()))
}
