//! A registered producer for commands that number events themselves: the cluster tells its tenant and its next number.

use std::path::Path;

use cybermesh_executor::rows::{KeyRow, Space, Stream, keys};
use cybermesh_keys::{KeySet, Signer as _};

use super::failure::Failure;
use super::state::read;
use crate::client::Client;
use crate::produce::Producer;

/// The producer of the keys from `file`, ready to continue a stream.
pub(super) async fn registered(
    client: &mut Client,
    key_set: KeySet,
    file: &Path,
    stream: u32,
) -> Result<Producer, Failure> {
    let row = client.row(keys::by_kid(Space::Keys, &key_set.bundle().kid()), 0).await?;
    let Some(row) = row.proof.value else {
        let what = format!("{}: no registered producer", file.display());
        return Err(Failure::usage(what, "register its key first: `cybermesh keys register`"));
    };
    let row: KeyRow = read(row.as_slice())?;
    let seq = next_seq(client, &key_set, stream).await?;
    let network = client.followed().genesis().genesis().network.as_str();
    Ok(Producer { seq, ..Producer::new(key_set, network, row.tenant.as_str()) })
}

/// The first number above all that the stream has used.
pub(super) async fn next_seq(client: &mut Client, key_set: &KeySet, stream: u32) -> Result<u64, Failure> {
    let row = client.row(keys::stream(&key_set.bundle().kid(), stream), 0).await?;
    let Some(row) = row.proof.value else { return Ok(1) };
    let stream: Stream = read(row.as_slice())?;
    Ok(stream.top.saturating_add(1).max(stream.low))
}
