//! Reads the proven state rows that several commands need: scores, registered keys and streams.

use std::path::Path;

use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::rows::{KeyRow, Row, Space, Stream, decode, keys};
use cybermesh_executor::score::{ReviewStatus as FindingVerdict, ScoreRow};
use cybermesh_executor::subject::Subject;
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_proto::{Code, Refusal};

use super::failure::Failure;
use super::nodes::as_of;
use crate::client::Client;
use crate::produce::Producer;

pub(super) fn read<R: Row>(value: &[u8]) -> Result<R, Failure> {
    decode(&[], value).map_err(|error| {
        Failure::refused(
            "cannot decode a state row; this program may be older than the node",
            Refusal::new(Code::WireVersion, error.to_string()),
        )
    })
}

/// The proven score row of a subject, with the parameters and block time needed to evaluate it.
pub(super) struct Score {
    pub(super) record: ScoreRow,
    pub(super) parameters: Parameters,
    pub(super) now_ms: u64,
    pub(super) as_of: String,
}

impl Score {
    /// Returns the score at block time, in basis points.
    pub(super) fn basis_points(&self) -> u16 {
        self.record.score(self.now_ms, self.parameters.half_life_ms)
    }
}

/// Reads the score of `subject` at `height`; 0 means the newest certified height.
pub(super) async fn score(client: &mut Client, subject: &Subject, height: u64) -> Result<Score, Failure> {
    let proven_row = client.row(keys::subject(subject), height).await?;
    let height = proven_row.decision.height.get();
    let now_ms = proven_row.decision.time_us.get() / 1000;
    let parameters = client.row(keys::single(Space::Parameters), height).await?;
    let record = match &proven_row.proof.value {
        Some(value) => decode(proven_row.proof.key.as_slice(), value.as_slice()),
        None => Ok(ScoreRow::default()),
    };
    let parameters = parameters
        .proof
        .value
        .map_or_else(|| Ok(Parameters::default()), |value| decode(&[], value.as_slice()));
    let unknown = |error: cybermesh_executor::view::ViewError| {
        Failure::refused(
            "cannot decode a state row; this program may be older than the node",
            Refusal::new(Code::WireVersion, error.to_string()),
        )
    };
    let record = record.map_err(unknown)?;
    let parameters = parameters.map_err(unknown)?;
    Ok(Score { record, parameters, now_ms, as_of: as_of(&proven_row.decision) })
}

/// Formats basis points as a fraction, such as `0.8100`.
pub(super) fn format_bp(basis_points: u16) -> String {
    format!("{}.{:04}", basis_points / 10_000, basis_points % 10_000)
}

/// Returns the label of a verdict for tables.
pub(super) const fn verdict_label(verdict: FindingVerdict) -> &'static str {
    match verdict {
        FindingVerdict::None => "none",
        FindingVerdict::Confirmed => "confirmed",
        FindingVerdict::Refuted => "refuted",
        FindingVerdict::FalsePositive => "false positive",
    }
}

/// Builds a producer for the keys from `file`. The tenant and the next sequence number of `stream` come from
/// the chain.
pub(super) async fn registered(
    client: &mut Client,
    key_set: KeySet,
    file: &Path,
    stream: u32,
) -> Result<Producer, Failure> {
    let row = client.row(keys::by_kid(Space::Keys, &key_set.bundle().kid()), 0).await?;
    let Some(row) = row.proof.value else {
        let what = format!("the key in {} is not registered", file.display());
        return Err(Failure::usage(what, "register the key with `cybermesh keys register`"));
    };
    let row: KeyRow = read(row.as_slice())?;
    let seq = next_seq(client, &key_set, stream).await?;
    let network = client.light_client().genesis().genesis().network.as_str();
    Ok(Producer { seq, ..Producer::new(key_set, network, row.tenant.as_str()) })
}

/// Returns the first usable sequence number above all used numbers of the stream.
pub(super) async fn next_seq(client: &mut Client, key_set: &KeySet, stream: u32) -> Result<u64, Failure> {
    let row = client.row(keys::stream(&key_set.bundle().kid(), stream), 0).await?;
    let Some(row) = row.proof.value else { return Ok(1) };
    let stream: Stream = read(row.as_slice())?;
    Ok(stream.top.saturating_add(1).max(stream.low))
}
