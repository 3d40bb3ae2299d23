//! Counts the sources of all tenants by their state, words their problems, and finds the bridges.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_executor::tree::TreeView as _;
use cybermesh_model::rows::{
    Conduct, KeyRow, PrincipalRow, ProducerId, SourceProblem, SourceRow, Space, decode, keys, read,
};
use cybermesh_model::view::ViewError;
use cybermesh_node_api::health::checks::{Check, first_names};
use cybermesh_node_api::health::monitor::Edges;
use cybermesh_node_api::health::sample::{EXPECTED_SOURCES, SILENT_SOURCES, WORKING_SOURCES};
use cybermesh_proto::access::{BRIDGE_ROLE, Grant};
use cybermesh_proto::audit::Reachability;
use cybermesh_proto::scope::source_of;
use cybermesh_proto::{Digest, Kid};
use cybermesh_state::store::Version;

use super::memory::for_each_row;

const STATES: [&str; 6] = [
    "healthy",
    "behind",
    "degraded",
    "failing",
    "stale",
    "unreachable",
];

cybermesh_metrics::metrics! {
    pub(super) struct Gauges("") {
        sources: IntGaugeVec = "cybermesh_sources" by ["state"], "Sources of gateways";
        problems: IntGaugeVec = "cybermesh_source_problems" by ["problem"], "Sources that report a problem";
        silent: IntGauge = SILENT_SOURCES, "Sources that are stale or unreachable";
        expected: IntGauge = EXPECTED_SOURCES, "Sources that are meant to cause bans";
        working: IntGauge = WORKING_SOURCES, "Sources that are meant to cause bans, and can";
    }
}

impl Gauges {
    /// Sets the gauges, and returns what the checks need beside them.
    pub(super) fn update(&self, version: &Version, now_ms: u64) -> Result<Edges, ViewError> {
        let (mut sources, mut quarantined) = (Vec::new(), BTreeSet::new());
        for_each_row(version, |_, source: SourceRow| {
            // A source ends with its key, although its row stays for up to a week.
            let key = read::<KeyRow>(version, &keys::by_kid(Space::Keys, &source.kid));
            let has_ended = matches!(key, Ok(Some(key)) if key.end.is_some());
            if source.state().is_some() && !has_ended {
                if is_quarantined(version, &source) {
                    quarantined.insert(source.kid);
                }
                sources.push(source);
            }
        })?;
        Ok(Edges {
            bridges: bridges(version, now_ms)?,
            ..self.set(&sources, &quarantined)
        })
    }

    fn set(&self, sources: &[SourceRow], quarantined: &BTreeSet<Kid>) -> Edges {
        let count = |test: &dyn Fn(&SourceRow) -> bool| {
            sources.iter().filter(|source| test(source)).count() as i64
        };
        for state in STATES {
            let gauge = self.sources.with_label_values(&[state]);
            gauge.set(count(&|source| source.state() == Some(state)));
        }
        self.expected.set(count(&|source| !source.is_passive));
        self.working.set(count(&|source| {
            !source.is_passive && source.works() && !quarantined.contains(&source.kid)
        }));

        let mut silent = Vec::new();
        let mut troubled = BTreeMap::<_, Vec<_>>::new();
        for source in sources {
            if source.watch.reachability != Reachability::Healthy {
                silent.push(name(source));
            } else if let Some(problem) = source.problem {
                troubled.entry(problem).or_default().push(source);
            }
        }
        self.silent.set(silent.len() as i64);
        for problem in SourceProblem::ALL {
            let gauge = self.problems.with_label_values(&[problem.name()]);
            gauge.set(troubled.get(&problem).map_or(0, Vec::len) as i64);
        }

        let warnings = troubled
            .iter()
            .filter_map(|(problem, sources)| warning(*problem, sources));
        let unheard = sources
            .iter()
            .filter(|source| quarantined.contains(&source.kid));
        let unheard: Vec<_> = unheard.map(name).collect();
        let quarantine = (!unheard.is_empty()).then(|| {
            Check::warning(
                "source quarantine",
                format!(
                    "a rule quarantines the key of {}, so no policy counts its events",
                    first_names(&unheard)
                ),
                "lift the rule once the detector is repaired, or revoke the key",
                "cybermesh gateway list",
            )
        });
        Edges {
            checks: warnings.chain(quarantine).collect(),
            silent_sources: (!silent.is_empty()).then(|| first_names(&silent)),
            ..Edges::default()
        }
    }
}

fn is_quarantined(version: &Version, source: &SourceRow) -> bool {
    let tenant = source
        .watch
        .path
        .as_str()
        .split('/')
        .next()
        .unwrap_or_default();
    let key = keys::conduct(ProducerId {
        tenant,
        kid: source.kid,
    });
    matches!(read::<Conduct>(version, &key), Ok(Some(conduct)) if conduct.quarantined)
}

fn name(source: &SourceRow) -> &str {
    source_of(source.watch.path.as_str()).map_or("", |(_, name)| name)
}

/// Returns one warning for all sources with a problem, so that no fleet can bury the other checks.
/// It quotes the first source, which may be hostile, and takes the remedy from this program.
fn warning(problem: SourceProblem, sources: &[&SourceRow]) -> Option<Check> {
    let (first, others) = sources.split_first()?;
    let mut seen = format!(
        "the source {} {}, and says \"{}\"",
        name(first),
        problem.cause(),
        first.detail.as_str().replace('"', "'")
    );
    if !others.is_empty() {
        let names: Vec<_> = others.iter().map(|source| name(source)).collect();
        seen = format!("{seen}; also affected: {}", first_names(&names));
    }
    Some(Check::warning(
        &format!("source {}", problem.name()),
        seen,
        &format!(
            "{}; see docs/operating/runbooks.md#sourceproblem",
            problem.remedy()
        ),
        "cybermesh gateway list",
    ))
}

/// Returns the principals that can act as a bridge.
fn bridges(version: &Version, now_ms: u64) -> Result<BTreeSet<String>, ViewError> {
    let is_bridge = |grant: &Grant| {
        grant.role.as_str() == BRIDGE_ROLE && grant.expires_ms.is_none_or(|end| end > now_ms)
    };
    let mut names = BTreeSet::new();
    let subtree = keys::single(Space::Principals);
    if version.tree().entry(&subtree).is_some() {
        for (key, value) in version.tree().rows_from(&subtree, Digest::ZERO) {
            let principal: PrincipalRow = decode(&key, &value)?;
            if !principal.suspended && principal.grants.iter().any(is_bridge) {
                names.insert(String::from_utf8_lossy(keys::name_of(&key)).into_owned());
            }
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use cybermesh_model::rows::{Funnel, Watch};
    use cybermesh_proto::wire::Text;
    use prometheus::Registry;

    use super::*;

    fn source(host: usize, problem: Option<SourceProblem>) -> SourceRow {
        SourceRow {
            watch: Watch {
                path: Text::new(&format!("acme/edge@web-{host}/sshd")).unwrap(),
                reachability: Reachability::Healthy,
                deadline_ms: 0,
                queued_ms: None,
            },
            kid: Kid(Digest::ZERO),
            signed_ms: 0,
            at_ms: 0,
            funnel: Funnel::default(),
            unread_age_ms: 0,
            is_behind: false,
            settings: 0,
            problem,
            detail: Text::new("no \"such\" file").unwrap(),
            is_passive: false,
        }
    }

    #[test]
    fn one_broken_source_among_500_is_one_warning() {
        let gauges = Gauges::new(&Registry::new());
        let mut sources: Vec<_> = (1..500).map(|host| source(host, None)).collect();
        assert_eq!(gauges.set(&sources, &BTreeSet::new()).checks, []);

        sources.push(source(500, Some(SourceProblem::Input)));
        let [warning] = gauges
            .set(&sources, &BTreeSet::new())
            .checks
            .try_into()
            .unwrap();
        assert_eq!(
            warning.seen,
            "the source web-500/sshd can't read its input, and says \"no 'such' file\""
        );
        assert_eq!((gauges.expected.get(), gauges.working.get()), (500, 499));
    }

    #[test]
    fn passive_source_neither_saves_nor_fails_the_verdict() {
        let gauges = Gauges::new(&Registry::new());
        let passive = SourceRow {
            is_passive: true,
            ..source(1, None)
        };
        gauges.set(
            &[passive, source(2, Some(SourceProblem::Clock))],
            &BTreeSet::new(),
        );
        assert_eq!((gauges.expected.get(), gauges.working.get()), (1, 0));
    }

    #[test]
    fn source_of_a_quarantined_key_does_not_work() {
        let gauges = Gauges::new(&Registry::new());
        let edges = gauges.set(&[source(1, None)], &[Kid(Digest::ZERO)].into());
        assert!(
            edges.checks[0]
                .seen
                .contains("quarantines the key of web-1/sshd")
        );
        assert_eq!((gauges.expected.get(), gauges.working.get()), (1, 0));
    }

    #[test]
    fn wrong_times_fail_a_source_an_hour_after_its_last_timely_event() {
        let mut source = source(1, Some(SourceProblem::Clock));
        source.funnel.last_event_ms = 1;
        let states = [3_600_001, 3_600_002].map(|signed_ms| {
            SourceRow {
                signed_ms,
                ..source.clone()
            }
            .state()
        });
        assert_eq!(states, [Some("degraded"), Some("failing")]);
    }
}
