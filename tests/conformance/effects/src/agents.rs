//! Builders for the events of tickets and agents whose keys are derived from names, with dummy
//! signatures.

use cybermesh_fixtures::fake::{ZeroSigner, key_list};
use cybermesh_fixtures::{agents, events};
use cybermesh_proto::Kid;
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::message::pb::event::v1::{Event, SourceReport};
use cybermesh_proto::message::{Enforcement, source_event};

use crate::accounts::Account;
use crate::chain::TestChain;
use crate::items::NETWORK;

/// Returns the id of the key with this name.
#[must_use]
pub fn kid(name: &str) -> Kid {
    key_list(name).kid()
}

/// Signs an event with the key of this name.
#[must_use]
pub fn signed_by(name: &str, event: &Event) -> Item {
    ItemKind::Event
        .item(events::signed(event, &ZeroSigner(key_list(name))))
        .unwrap()
}

impl TestChain {
    /// Returns the unsigned report of a source, for this chain.
    #[must_use]
    pub fn source_report(
        &self,
        account: &Account,
        name: &str,
        report: SourceReport,
        now_ms: u64,
    ) -> Event {
        let report = SourceReport {
            chain: self.chain.id.0.as_bytes().to_vec(),
            ..report
        };
        source_event(
            NETWORK,
            account.tenant(),
            account.kid(),
            name,
            now_ms,
            &report,
        )
    }

    /// Returns the unsigned event by which `ticket` enrols `key` under `path`, with one attribute.
    #[must_use]
    pub fn enrolment(&self, ticket: &str, key: &str, path: &str, now_ms: u64) -> Event {
        let attributes = [("mesh_ip", "100.64.0.7")];
        agents::enrolment(
            &self.trusted,
            kid(ticket),
            &ZeroSigner(key_list(key)),
            path,
            &attributes,
            now_ms,
        )
    }

    /// Returns the unsigned event by which `ticket` enrols `key` and the host key `host`.
    #[must_use]
    pub fn host_enrolment(
        &self,
        ticket: &str,
        key: &str,
        host: &str,
        path: &str,
        now_ms: u64,
    ) -> Event {
        let [agent, host] = [key, host].map(|name| ZeroSigner(key_list(name)));
        agents::host_enrolment(
            &self.trusted,
            kid(ticket),
            (&agent, Some(&host)),
            path,
            &[],
            now_ms,
        )
    }

    /// Returns the unsigned acknowledgement of `key`.
    #[must_use]
    pub fn acknowledgement(
        &self,
        key: &str,
        path: &str,
        enforcement: &Enforcement,
        now_ms: u64,
    ) -> Event {
        agents::acknowledgement(&self.trusted, kid(key), path, enforcement, now_ms)
    }
}
