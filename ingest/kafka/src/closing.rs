//! Drops a consumer without depending on librdkafka to return.
//!
//! `rd_kafka_destroy` can deadlock: if an answer "offset out of range" arrives during it
//! (librdkafka's issue 4514), or if a leader fails during it (5476). A forged offset leads to the
//! first case, so any writer of a topic could stop its reader.
//!
//! A consumer is therefore dropped on a thread of its own, and its owner waits only for a limited
//! time. A consumer that hangs keeps its threads and sockets, so too many of them end the process.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, ConsumerContext};

use crate::REQUEST_TIMEOUT;

/// The process ends at 64 consumers that do not close. An outage of the brokers delays only a few.
const CLOSING_MAX: usize = 64;

/// The number of consumers that are being dropped.
static CLOSING: AtomicUsize = AtomicUsize::new(0);

/// A consumer whose drop takes at most [`REQUEST_TIMEOUT`].
pub(crate) struct Closing<C: ConsumerContext> {
    consumer: Arc<BaseConsumer<C>>,
    /// Fields are dropped in order, so this one has the last reference.
    _last: DropOnThread,
}

impl<C: ConsumerContext + 'static> Closing<C> {
    pub(crate) fn new(consumer: BaseConsumer<C>) -> Self {
        Self::with_timeout(consumer, REQUEST_TIMEOUT)
    }

    fn with_timeout(consumer: BaseConsumer<C>, timeout: Duration) -> Self {
        let consumer = Arc::new(consumer);
        Self {
            _last: DropOnThread {
                consumer: Some(Box::new(Arc::clone(&consumer))),
                timeout,
            },
            consumer,
        }
    }
}

impl<C: ConsumerContext> Deref for Closing<C> {
    type Target = BaseConsumer<C>;

    fn deref(&self) -> &Self::Target {
        &self.consumer
    }
}

struct DropOnThread {
    consumer: Option<Box<dyn Send + Sync>>,
    timeout: Duration,
}

impl Drop for DropOnThread {
    fn drop(&mut self) {
        let consumer = self.consumer.take();
        let (open, closed) = mpsc::sync_channel::<()>(0);
        let close = move || {
            CLOSING.fetch_add(1, Ordering::Relaxed);
            drop(consumer);
            CLOSING.fetch_sub(1, Ordering::Relaxed);
            drop(open);
        };

        // If no thread starts, this call drops the consumer with the closure.
        if let Err(error) = thread::Builder::new()
            .name("kafka_close".into())
            .spawn(close)
        {
            tracing::warn!(event = "kafka_close", %error);
        }
        if closed.recv_timeout(self.timeout) != Err(RecvTimeoutError::Timeout) {
            return;
        }

        let clients = CLOSING.load(Ordering::Relaxed);
        tracing::warn!(event = "kafka_close_abandoned", clients);
        if clients >= CLOSING_MAX {
            eprintln!("fatal: {clients} Kafka clients do not close; start the process again");
            // An exit would run the libraries' handlers beside threads that hold their locks.
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rdkafka::{ClientConfig, ClientContext};

    use super::*;

    /// The deadlock is a race, so a context that never lets go stands in for it.
    struct Hanging;

    impl ClientContext for Hanging {}
    impl ConsumerContext for Hanging {}

    impl Drop for Hanging {
        fn drop(&mut self) {
            loop {
                thread::park();
            }
        }
    }

    fn drop_hanging_consumer() {
        let consumer = ClientConfig::new().create_with_context(Hanging).unwrap();
        drop(Closing::with_timeout(consumer, Duration::from_secs(1)));
    }

    #[test]
    fn owner_goes_on_after_a_consumer_that_never_closes() {
        let (done, is_done) = mpsc::sync_channel(1);
        thread::spawn(move || {
            drop_hanging_consumer();
            done.send(()).unwrap();
        });
        is_done.recv_timeout(REQUEST_TIMEOUT * 6).unwrap();
    }

    #[test]
    fn process_ends_with_64_consumers_that_never_close() {
        const CHILD: &str = "CLOSING_TEST_CHILD";
        if std::env::var_os(CHILD).is_some() {
            return thread::scope(|scope| {
                for _ in 0..64 {
                    scope.spawn(drop_hanging_consumer);
                }
            });
        }

        let child = Command::new(std::env::current_exe().unwrap())
            .args(["process_ends_with_64_consumers", "--nocapture"])
            .env(CHILD, "1")
            .output()
            .unwrap();
        let message = String::from_utf8_lossy(&child.stderr);
        assert!(!child.status.success(), "{message}");
        assert!(
            message.contains("fatal: 64 Kafka clients do not close"),
            "{message}"
        );
    }
}
