//! Decodes proven rows.

use cybermesh_model::rows::{ProducerId, Row, Stream, decode, keys};
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::Failure;

use crate::{Client, ProvenRow};

/// Decodes the value of a row.
pub fn read_row<R: Row>(value: &[u8]) -> Result<R, Failure> {
    decode(&[], value).map_err(|error| {
        Failure::refused(
            "cannot decode a state row; this program may be older than the node",
            Refusal::new(Code::WireVersion, error.to_string()),
        )
    })
}

impl ProvenRow {
    /// Decodes the row, if it exists.
    pub fn read<R: Row>(&self) -> Result<Option<R>, Failure> {
        self.proof.value.as_ref().map(|value| read_row(value.as_slice())).transpose()
    }
}

/// Returns the first usable sequence number above all used numbers of a stream.
pub async fn next_seq(client: &mut Client, producer: ProducerId<'_>, stream: u32) -> Result<u64, Failure> {
    let row = client.row(keys::stream(producer, stream), 0).await?;
    Ok(row.read::<Stream>()?.unwrap_or_default().top.saturating_add(1))
}
