//! The first question to the brokers. Where none answers it, the client says why aside: a wrong password, a certificate that does not fit,
//! nobody there. The answer itself is "transport failure" for all of them.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rdkafka::ClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};

use super::{Connection, KafkaError, REQUEST_TIMEOUT};

/// 100 ms for what was said while the question waited: it is there already.
const ERROR_POLL: Duration = Duration::from_millis(100);
/// 16 remarks: a few for each broker.
const ERROR_POLLS_MAX: usize = 16;

/// The last reason that the client gave.
#[derive(Default)]
struct LastError(Mutex<Option<String>>);

impl ClientContext for LastError {
    fn error(&self, error: Error, reason: &str) {
        // That all are down only counts what was said of each.
        if error.rdkafka_error_code() != Some(RDKafkaErrorCode::AllBrokersDown) {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(reason.to_owned());
        }
    }
}

impl ConsumerContext for LastError {}

/// How the brokers call their cluster, once one of them has let this client in.
pub(super) fn cluster_id(connection: &Connection) -> Result<Option<String>, KafkaError> {
    let client: BaseConsumer<LastError> = connection.client().create_with_context(LastError::default())?;
    let Err(error) = client.fetch_metadata(None, REQUEST_TIMEOUT) else {
        return Ok(client.client().fetch_cluster_id(REQUEST_TIMEOUT));
    };
    // It reads no partition: nothing but remarks can come.
    for _ in 0..ERROR_POLLS_MAX {
        if client.poll(ERROR_POLL).is_none() {
            break;
        }
    }
    let reason = client.context().0.lock().unwrap_or_else(PoisonError::into_inner).take();
    Err(reason.map_or_else(|| error.into(), KafkaError::Unreachable))
}
