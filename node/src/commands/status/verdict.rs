//! Answers whether the cluster can block attackers, from the replies of its nodes. The module does
//! no I/O.
//!
//! The chain's time and its progress are proven. Everything else is reported by nodes, and up to f
//! of them may lie. A good verdict therefore needs f + 1 ready nodes, and a bad one that rests on
//! their checks needs f + 1 nodes with some trouble. A trouble of a single node is always shown,
//! with that node's name.

use cybermesh_api::pb;
use cybermesh_client::OTHER_CLUSTER_REMEDY;
use cybermesh_proto::consensus::faults;
use cybermesh_service::certificates::{Loaded, RENEWAL_MS};
use cybermesh_service::time::{format_duration, utc_from_ms};
use serde::Serialize;

/// By default, an event counts as late after 5 minutes.
const AHEAD_MS_MAX: u64 = 300_000;
/// An idle chain decides a block within a minute, whatever its settings.
const AGE_MS_MAX: u64 = 90_000;
/// One node adds at most 16 troubles, each with texts of 600 characters, so that a liar cannot bury
/// those of the others.
const REPORTED_MAX: usize = 16;
const TEXT_CHARS_MAX: usize = 600;
/// The check that fails when no node gives any answer.
const NO_ANSWER: &str = "connection";
const RUNBOOKS: &str = "docs/operating/runbooks.md";

/// The reply of one node, or the reason why it gave none.
pub(super) type Reply<'a> = (&'a str, Result<&'a pb::Status, String>);

/// The facts behind a verdict.
pub(super) struct StatusFacts<'a> {
    /// The replies of the nodes that were asked.
    pub(super) replies: Vec<Reply<'a>>,
    /// The number of those nodes that have refused this client.
    pub(super) denials: usize,
    /// Whether all of those nodes belong to another cluster than the client's directory.
    pub(super) is_other_cluster: bool,
    /// The validators that were not asked, because `endpoints.json` does not name them.
    pub(super) unlisted: Vec<&'a str>,
    /// The proven number of validators, or else that of the listed nodes.
    pub(super) validators: usize,
    /// The time of the newest proven decision.
    pub(super) proven_ms: Option<u64>,
    /// This computer's certificate that expires first.
    pub(super) certificate: Option<Loaded>,
    pub(super) now_ms: u64,
}

/// A thing that needs attention.
#[derive(PartialEq, Eq, Debug, Serialize)]
pub(super) struct Trouble {
    pub(super) check: String,
    pub(super) seen: String,
    pub(super) next: String,
    /// The nodes that report the trouble. It is empty for a trouble of this command.
    pub(super) reported_by: Vec<String>,
    /// Whether the trouble is a reason why the cluster cannot block.
    pub(super) stops_blocking: bool,
}

impl Trouble {
    fn own(check: &str, seen: String, next: String, stops_blocking: bool) -> Self {
        Self {
            check: check.into(),
            seen,
            next,
            reported_by: Vec::new(),
            stops_blocking,
        }
    }

    /// Returns the observation, which names its source unless this command has made it.
    pub(super) fn said(&self) -> String {
        match self.reported_by.as_slice() {
            [] => self.seen.clone(),
            [node] => format!("{node} reports: {}", self.seen),
            [node, others @ ..] => {
                format!("{node} reports: {} (also {})", self.seen, others.join(", "))
            }
        }
    }
}

impl StatusFacts<'_> {
    /// Returns what needs attention. The reasons why the cluster cannot block come first, and the
    /// cause before its effects.
    pub(super) fn troubles(&self) -> Vec<Trouble> {
        let mut troubles = Vec::from_iter(self.own_certificate());
        troubles.extend(self.expired_certificates());
        troubles.extend(self.chain_ahead());
        troubles.extend(self.reported());
        troubles.extend(self.quorum());
        troubles.extend(self.progress());
        troubles.extend(self.not_asked());
        troubles.sort_by_key(|trouble| !trouble.stops_blocking);
        troubles
    }

    /// Returns whether an honest node has refused this client. One lying node could refuse every
    /// client.
    pub(super) fn is_refused(&self) -> bool {
        self.denials >= self.witnesses()
    }

    /// Returns whether an honest node has withheld its checks from this client.
    pub(super) fn is_partial(&self) -> bool {
        let answers = self.replies.iter().flat_map(|(_, reply)| reply);
        answers.filter(|status| status.troubles_withheld).count() >= self.witnesses()
    }

    /// Returns the verdict in words.
    pub(super) fn sentence(&self, troubles: &[Trouble]) -> String {
        match troubles.first() {
            _ if self.is_refused() => {
                "the nodes refuse this client, so the cluster's state is unknown".into()
            }
            _ if self.is_other_cluster => "this directory belongs to another cluster".into(),
            Some(cause) if cause.check == NO_ANSWER && cause.reported_by.is_empty() => {
                "no node answers this computer, so the cluster is down or out of reach".into()
            }
            Some(cause) if cause.stops_blocking => {
                format!("the cluster CANNOT BLOCK ({})", cause.check)
            }
            _ if self.is_partial() => {
                "the cluster can block, as far as this client may check".into()
            }
            Some(_) => "the cluster can block, but needs attention".into(),
            None => "the cluster can block".into(),
        }
    }

    /// Returns the newest time that an honest node has reported, or may have.
    pub(super) fn newest(&self, time_ms: impl Fn(&pb::Status) -> Option<u64>) -> Option<u64> {
        let answers = self.replies.iter().flat_map(|(_, reply)| reply);
        let mut times: Vec<_> = answers.map(|status| time_ms(status)).collect();
        times.sort_unstable();
        times.into_iter().nth_back(self.witnesses() - 1).flatten()
    }

    /// Returns the number of nodes among which one is honest. A user who asks fewer nodes trusts
    /// them.
    fn witnesses(&self) -> usize {
        (faults(self.validators) + 1).min(self.replies.len()).max(1)
    }

    /// Returns whether an honest node has trouble with this check, or may have and does not tell.
    fn is_reported(&self, check: &str) -> bool {
        let answers = self.replies.iter().flat_map(|(_, reply)| reply);
        let troubled =
            answers.filter(|status| status.troubles.iter().any(|trouble| trouble.check == check));
        troubled.count() >= self.witnesses() || self.is_partial()
    }

    fn not_ready(&self) -> Vec<&str> {
        let is_ready = |reply: &Result<&pb::Status, _>| {
            reply
                .as_ref()
                .is_ok_and(|status| status.state() == pb::NodeState::Ready)
        };
        self.replies
            .iter()
            .filter(|(_, reply)| !is_ready(reply))
            .map(|(name, _)| *name)
            .collect()
    }

    /// Returns whether too few nodes vote for events. Links to a quorum are not enough, because a
    /// node with a full disk keeps its links.
    fn lacks_quorum(&self) -> bool {
        let answers: Vec<_> = self
            .replies
            .iter()
            .filter_map(|(_, reply)| reply.as_ref().ok())
            .collect();
        let ready: Vec<_> = answers
            .iter()
            .filter(|status| status.state() == pb::NodeState::Ready)
            .collect();
        let sound = ready
            .iter()
            .filter(|status| {
                status
                    .troubles
                    .iter()
                    .all(|trouble| !trouble.stops_blocking)
            })
            .count();

        // A node that only this computer cannot reach still votes.
        let unlinked = ready
            .iter()
            .map(|status| self.validators.saturating_sub(status.linked.len() + 1))
            .max();
        let absent = (self.replies.len() - answers.len()).min(unlinked.unwrap_or(usize::MAX));
        ready.len() < self.witnesses() || answers.len() - sound + absent >= self.witnesses()
    }

    fn quorum(&self) -> Option<Trouble> {
        if self.is_refused() {
            return None;
        }
        let errors: Vec<_> = self
            .replies
            .iter()
            .filter_map(|(name, reply)| Some((*name, reply.as_ref().err()?)))
            .collect();
        if let Some((name, error)) = errors
            .first()
            .filter(|_| errors.len() == self.replies.len())
        {
            let next = if self.is_other_cluster {
                OTHER_CLUSTER_REMEDY.into()
            } else {
                format!(
                    "check this computer's network, certificate and genesis hash, and then the nodes; see {RUNBOOKS}#nodedown"
                )
            };
            return Some(Trouble::own(
                NO_ANSWER,
                format!("{name}: {}", clipped(error)),
                next,
                true,
            ));
        }

        let missing = self.not_ready();
        let mut seen = match missing.as_slice() {
            [] => return None,
            [node] => format!("{node} is not ready"),
            nodes => format!("{} are not ready", nodes.join(", ")),
        };
        // The nodes that answer may only be waiting for the others.
        if !errors.is_empty() && errors.len() < missing.len() {
            let names: Vec<_> = errors.iter().map(|(name, _)| *name).collect();
            seen = format!("{seen}; no answer from {}", names.join(", "));
        }
        let next = format!(
            "read the node's note below, or run `cybermesh node doctor` there; see {RUNBOOKS}#nodedown"
        );
        Some(Trouble::own("quorum", seen, next, self.lacks_quorum()))
    }

    fn not_asked(&self) -> Option<Trouble> {
        if self.unlisted.is_empty() {
            return None;
        }
        let seen = format!(
            "this computer has no address of {}",
            self.unlisted.join(", ")
        );
        let next = "add each validator's `name` and its `grpc` address to endpoints.json".into();
        Some(Trouble::own("endpoints", seen, next, false))
    }

    fn chain_ahead(&self) -> Option<Trouble> {
        let ahead_ms = self
            .proven_ms?
            .checked_sub(self.now_ms)
            .filter(|ahead_ms| *ahead_ms > AHEAD_MS_MAX)?;
        let seen = format!(
            "the chain's time is {} ahead of this computer's clock",
            format_duration(ahead_ms)
        );
        let step = if self.is_reported("chain time") {
            "correct the wrong clocks, and then wait or recover the chain"
        } else {
            "no node sees this, so check this computer's clock first; if it is right, all nodes' clocks are wrong"
        };
        let next = format!("{step}; see {RUNBOOKS}#chainahead");
        Some(Trouble::own("chain time", seen, next, true))
    }

    fn progress(&self) -> Option<Trouble> {
        let seen = match self
            .proven_ms
            .map(|proven_ms| self.now_ms.saturating_sub(proven_ms))
        {
            Some(..=AGE_MS_MAX) => return None,
            Some(age_ms) => format!("the newest decision is {} old", format_duration(age_ms)),
            None if self.lacks_quorum() => return None,
            None => "no node proves a decision".into(),
        };
        let step = if self.proven_ms.is_some()
            && self.not_ready().is_empty()
            && !self.is_reported("node")
        {
            "all nodes say that they decide, so check this computer's clock first, and then theirs"
        } else {
            "check the nodes' links, and all clocks"
        };
        let next = format!("{step}; see {RUNBOOKS}#nothingdecided");
        Some(Trouble::own("decisions", seen, next, true))
    }

    fn own_certificate(&self) -> Option<Trouble> {
        let Loaded {
            file,
            name,
            expires_ms,
            ..
        } = self.certificate.as_ref()?;
        let verb = match expires_ms.saturating_sub(self.now_ms) {
            0 => "expired",
            1..RENEWAL_MS => "expires",
            _ => return None,
        };
        let seen = format!(
            "this computer's certificate {name} in {file} {verb} at {}",
            utc_from_ms(*expires_ms)
        );
        let next = format!("renew it; see {RUNBOOKS}#certificateexpires");
        Some(Trouble::own(
            "certificate",
            seen,
            next,
            verb == "expired" && self.lacks_quorum(),
        ))
    }

    /// A node with an expired certificate cannot tell so itself, but the handshake does.
    fn expired_certificates(&self) -> Option<Trouble> {
        let has_expired = |(_, reply): &&Reply<'_>| {
            reply
                .as_ref()
                .is_err_and(|error| error.contains("certificate expired"))
        };
        let names: Vec<_> = self
            .replies
            .iter()
            .filter(has_expired)
            .map(|(name, _)| *name)
            .collect();
        if names.is_empty() {
            return None;
        }
        let seen = format!("the certificate of {} has expired", names.join(", "));
        let next = format!("renew it, and restart the node; see {RUNBOOKS}#certificateexpired");
        Some(Trouble::own("certificate", seen, next, self.lacks_quorum()))
    }

    /// Merges the troubles of the nodes. Nodes agree if they name the same check and the same next
    /// step.
    fn reported(&self) -> Vec<Trouble> {
        let missing = self.not_ready();
        let mut merged = Vec::<Trouble>::new();
        for (node, status) in self
            .replies
            .iter()
            .filter_map(|(node, reply)| Some((*node, *reply.as_ref().ok()?)))
        {
            for trouble in status.troubles.iter().take(REPORTED_MAX) {
                let about = if trouble.check == "node" {
                    Some(node)
                } else {
                    trouble.check.strip_prefix("peer ")
                };
                let is_known = about.is_some_and(|name| missing.contains(&name))
                    || (trouble.check == "chain time" && self.chain_ahead().is_some());
                if is_known {
                    continue;
                }

                let [check, seen, next] =
                    [&trouble.check, &trouble.seen, &trouble.remedy].map(|text| clipped(text));
                let stops_blocking = trouble.stops_blocking;
                let is_same = |other: &&mut Trouble| {
                    (&other.check, &other.next, other.stops_blocking)
                        == (&check, &next, stops_blocking)
                };
                match merged.iter_mut().find(is_same) {
                    Some(same) if same.reported_by.iter().any(|name| name == node) => {}
                    Some(same) => same.reported_by.push(node.into()),
                    None => merged.push(Trouble {
                        check,
                        seen,
                        next,
                        reported_by: vec![node.into()],
                        stops_blocking,
                    }),
                }
            }
        }

        for trouble in &mut merged {
            trouble.stops_blocking &= self.lacks_quorum();
        }
        merged
    }
}

fn clipped(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const NAMES: [&str; 4] = ["node-1", "node-2", "node-3", "node-4"];

    fn node(state: pb::NodeState, checks: &[(&str, bool)]) -> Option<pb::Status> {
        let trouble = |&(check, stops_blocking): &(&str, bool)| pb::Trouble {
            check: check.into(),
            seen: format!("bad {check}"),
            remedy: "fix it".into(),
            stops_blocking,
        };
        Some(pb::Status {
            state: state.into(),
            troubles: checks.iter().map(trouble).collect(),
            linked: vec![
                String::new();
                3 - checks
                    .iter()
                    .filter(|(check, _)| check.starts_with("peer"))
                    .count()
            ],
            ..Default::default()
        })
    }

    fn ready(checks: &[(&str, bool)]) -> Option<pb::Status> {
        node(pb::NodeState::Ready, checks)
    }

    fn facts(nodes: &[Option<pb::Status>]) -> StatusFacts<'_> {
        let replies = nodes.iter().map(|status| {
            status
                .as_ref()
                .ok_or_else(|| "connection refused".to_owned())
        });
        StatusFacts {
            replies: NAMES.into_iter().zip(replies).collect(),
            denials: 0,
            is_other_cluster: false,
            unlisted: Vec::new(),
            validators: 4,
            proven_ms: Some(NOW_MS),
            certificate: None,
            now_ms: NOW_MS,
        }
    }

    fn sentence(facts: &StatusFacts<'_>) -> String {
        facts.sentence(&facts.troubles())
    }

    /// Returns each trouble, with `!` before a reason why the cluster cannot block.
    fn troubles(nodes: &[Option<pb::Status>], proven_ms: u64) -> Vec<String> {
        let facts = StatusFacts {
            proven_ms: Some(proven_ms),
            ..facts(nodes)
        };
        let line = |found: &Trouble| {
            format!(
                "{}{}",
                if found.stops_blocking { "! " } else { "" },
                found.said()
            )
        };
        facts.troubles().iter().map(line).collect()
    }

    #[test]
    fn healthy_cluster_has_no_trouble_and_a_restart_is_one_warning() {
        assert_eq!(
            troubles(
                &[ready(&[]), ready(&[]), ready(&[]), ready(&[])],
                NOW_MS - 10_000
            ),
            [""; 0]
        );
        let misses = || ready(&[("peer node-4", false)]);
        assert_eq!(
            troubles(&[misses(), misses(), misses(), None], NOW_MS),
            ["node-4 is not ready"]
        );
    }

    #[test]
    fn one_liar_can_neither_hide_nor_invent_a_failure() {
        let full = || ready(&[("disk", true)]);
        assert_eq!(
            troubles(&[ready(&[]), full(), full(), ready(&[])], NOW_MS),
            ["! node-2 reports: bad disk (also node-3)"]
        );
        let twice = ready(&[("disk", true), ("disk", true)]);
        assert_eq!(
            troubles(&[twice, ready(&[]), ready(&[]), ready(&[])], NOW_MS),
            ["node-1 reports: bad disk"]
        );

        let waiting = node(pb::NodeState::Waiting, &[("node", false)]);
        assert_eq!(
            troubles(&[ready(&[]), waiting, None, None], NOW_MS),
            ["! node-2, node-3, node-4 are not ready; no answer from node-3, node-4"]
        );
    }

    #[test]
    fn one_liar_can_neither_invent_nor_hide_a_recent_ban() {
        let newest = |times: [Option<u64>; 4]| {
            let nodes = times.map(|newest_ban_ms| {
                Some(pb::Status {
                    newest_ban_ms,
                    ..Default::default()
                })
            });
            facts(&nodes).newest(|status| status.newest_ban_ms)
        };
        assert_eq!(newest([Some(9), None, None, None]), None);
        assert_eq!(newest([Some(9), Some(5), Some(5), None]), Some(5));
    }

    #[test]
    fn missing_node_and_full_disk_together_stop_blocking() {
        let misses = || ready(&[("peer node-4", false)]);
        let full = ready(&[("peer node-4", false), ("disk", true)]);
        assert_eq!(
            troubles(&[misses(), misses(), full, None], NOW_MS),
            ["! node-3 reports: bad disk", "! node-4 is not ready"]
        );
    }

    #[test]
    fn nodes_that_only_this_computer_misses_are_a_warning() {
        assert_eq!(
            troubles(&[ready(&[]), ready(&[]), None, None], NOW_MS),
            ["node-3, node-4 are not ready"]
        );
    }

    #[test]
    fn one_liar_cannot_replace_the_verdict_by_a_refusal() {
        let one_denial = [ready(&[]), ready(&[]), ready(&[]), None];
        let refused = StatusFacts {
            denials: 1,
            ..facts(&one_denial)
        };
        assert_eq!(
            sentence(&refused),
            "the cluster can block, but needs attention"
        );

        let two_denials = [ready(&[]), ready(&[]), None, None];
        let refused = StatusFacts {
            denials: 2,
            ..facts(&two_denials)
        };
        assert_eq!(
            sentence(&refused),
            "the nodes refuse this client, so the cluster's state is unknown"
        );
    }

    #[test]
    fn withheld_checks_limit_the_verdict_unless_one_node_alone_withholds_them() {
        let silent = || {
            ready(&[]).map(|status| pb::Status {
                troubles_withheld: true,
                ..status
            })
        };
        let one_silent = [silent(), ready(&[]), ready(&[]), ready(&[])];
        assert_eq!(sentence(&facts(&one_silent)), "the cluster can block");
        let three_silent = [silent(), silent(), silent(), ready(&[])];
        assert_eq!(
            sentence(&facts(&three_silent)),
            "the cluster can block, as far as this client may check"
        );
    }

    #[test]
    fn validator_without_an_address_is_a_warning() {
        let four = [ready(&[]), ready(&[]), ready(&[]), ready(&[])];
        let facts = StatusFacts {
            unlisted: vec!["node-5"],
            validators: 5,
            ..facts(&four)
        };
        assert_eq!(
            sentence(&facts),
            "the cluster can block, but needs attention"
        );
        assert_eq!(
            facts.troubles()[0].said(),
            "this computer has no address of node-5"
        );
    }

    #[test]
    fn silence_of_all_nodes_is_no_verdict_on_the_quorum() {
        let facts = StatusFacts {
            proven_ms: None,
            ..facts(&[None, None, None, None])
        };
        assert_eq!(
            sentence(&facts),
            "no node answers this computer, so the cluster is down or out of reach"
        );
        assert_eq!(facts.troubles()[0].said(), "node-1: connection refused");
        assert!(facts.troubles()[0].stops_blocking);
    }

    #[test]
    fn recovery_is_advised_only_if_the_nodes_see_the_leap() {
        let next = |nodes: &[_], proven_ms| {
            StatusFacts {
                proven_ms: Some(proven_ms),
                ..facts(nodes)
            }
            .troubles()
            .remove(0)
            .next
        };
        let ahead = || ready(&[("chain time", true)]);
        assert!(
            next(
                &[ahead(), ahead(), ready(&[]), ready(&[])],
                NOW_MS + 600_000
            )
            .contains("recover the chain")
        );

        let one_liar = [ahead(), ready(&[]), ready(&[]), ready(&[])];
        assert!(next(&one_liar, NOW_MS + 600_000).contains("this computer's clock first"));
        assert!(next(&one_liar, NOW_MS - 600_000).contains("this computer's clock first"));
    }

    #[test]
    fn proven_time_counts_whatever_the_nodes_say() {
        let all = [ready(&[]), ready(&[]), ready(&[]), ready(&[])];
        assert_eq!(troubles(&all, NOW_MS + 300_000), [""; 0]);
        assert_eq!(
            troubles(&all, NOW_MS + 600_000),
            ["! the chain's time is 10 min ahead of this computer's clock"]
        );
        assert_eq!(
            troubles(&all[..1], NOW_MS - 600_000),
            ["! the newest decision is 10 min old"]
        );
    }
}
