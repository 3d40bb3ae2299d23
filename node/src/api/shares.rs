//! Gives each client an equal limit on a resource, such as connections or streams.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use cybermesh_proto::{Code, Refusal};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The used permits of each client, by name.
pub(super) struct Shares {
    /// The name of the resource, for refusals.
    resource: &'static str,
    limit: usize,
    clients: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

impl Shares {
    pub(super) fn new(resource: &'static str, limit: usize) -> Self {
        Self { resource, limit, clients: Mutex::default() }
    }

    /// Takes one of the client's permits, or refuses with `api.full`.
    pub(super) fn acquire(&self, client: &str) -> Result<OwnedSemaphorePermit, Refusal> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        // The map drops clients that use no permit.
        clients.retain(|_, share| Arc::strong_count(share) > 1);
        let share = clients.entry(client.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(self.limit)));
        let full =
            |_| Refusal::new(Code::ApiFull, format!("this client has reached its {} limit", self.resource));
        Arc::clone(share).try_acquire_owned().map_err(full)
    }
}
