//! The keys that sign events, with their sources, their conduct and their quotas.

use std::collections::BTreeMap;

use cybermesh_model::rows::{Conduct, KeyRow, Meter, ProducerId, SourceRow, Space, Usage, keys};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::event_type::is_reserved;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::scope::source_of;
use cybermesh_proto::{Digest, Kid};

use crate::page::Page;
use crate::state::whole;
use crate::{Error, Question, State, at, parse_scope, pb};

/// Below this conduct, the built-in policies only propose.
pub const DOUBTED_BELOW_BP: u64 = 6666;

impl Question for pb::ListDetectorsRequest {
    fn answer(&self, state: &mut State<'_>) -> Result<pb::DetectorList, Error> {
        let scope = parse_scope(&self.tenant)?.filter(|scope| *scope != ALL_TENANTS);
        let mut page = Page::new(state, Space::Keys, self.page_size, &self.page_token)?;
        let mut quotas = BTreeMap::new();
        for tenant in state.tenants(Space::Conduct, scope)? {
            quotas.insert(tenant.clone(), fullest_quotas(state, &tenant)?);
        }

        page.fill(
            state,
            vec![whole(Space::Keys, ALL_TENANTS)],
            |state, row_key, key: KeyRow| {
                let tenant = key.tenant.as_str();
                let kid = Digest::from_slice(keys::name_of(row_key)).map(Kid);
                let (Role::Producer, Some(kid), Some(quotas)) =
                    (key.role.signs_as(), kid, quotas.get(tenant))
                else {
                    return Ok(None);
                };

                let conduct: Conduct = state
                    .row(&keys::conduct(ProducerId { tenant, kid }))?
                    .unwrap_or_default();
                let mut types = key
                    .terms
                    .last()
                    .into_iter()
                    .flat_map(|terms| terms.types.iter());
                let used = quotas.get(&None).into_iter().chain(quotas.get(&Some(kid)));
                Ok(Some(pb::Detector {
                    id: kid.to_string(),
                    name: state.owner_of(&key)?,
                    tenant: tenant.into(),
                    privileged: types.any(|pattern| is_reserved(pattern.as_str())),
                    ended: key.end.is_some_and(|end| end <= state.decision.height),
                    conduct_bp: conduct.bp(state.now_ms) as u32,
                    doubted: conduct.bp(state.now_ms) < DOUBTED_BELOW_BP,
                    quarantined: conduct.quarantined,
                    quota: used.max_by_key(|usage| usage.percent).cloned(),
                    sources: sources(state, &key, kid)?,
                    activity: Some(pb::Activity::default()),
                }))
            },
        )?;
        // The ID breaks ties. A stable sort would make the console's verifier larger.
        page.entries
            .sort_unstable_by(|a, b| [&a.tenant, &a.name, &a.id].cmp(&[&b.tenant, &b.name, &b.id]));

        let as_of = state.as_of(&[
            "detectors.activity",
            "verdicts_complete",
            "as_of.complete_since",
        ]);
        Ok(pb::DetectorList {
            detectors: page.entries,
            next_page_token: page.next,
            as_of,
            ..Default::default()
        })
    }

    fn add_unverified(answer: &mut pb::DetectorList, reported: pb::DetectorList) {
        for (detector, claimed) in answer.detectors.iter_mut().zip(reported.detectors) {
            detector.activity = claimed.activity;
        }
        answer.verdicts_complete = reported.verdicts_complete;
        answer.as_of.get_or_insert_default().complete_since =
            reported.as_of.and_then(|as_of| as_of.complete_since);
    }
}

/// Returns the sources whose last report a key has signed. They end with the key.
fn sources(
    state: &mut State<'_>,
    key: &KeyRow,
    kid: Kid,
) -> Result<Vec<pb::DetectorSource>, Error> {
    if key.end.is_some() || !state.may_read(Space::Sources, key.tenant.as_str()) {
        return Ok(Vec::new());
    }
    let of_owner = keys::whole(keys::source(key.tenant.as_str(), key.subject.as_str(), ""));
    Ok(state
        .find(of_owner, &|row: &SourceRow| row.kid == kid)?
        .iter()
        .filter_map(source)
        .collect())
}

fn source(row: &SourceRow) -> Option<pb::DetectorSource> {
    let funnel = row.funnel;
    let unless_never = |time_ms| if time_ms == 0 { None } else { at(time_ms) };
    let problem = row.problem.map(|problem| pb::ReportedProblem {
        kind: problem.name().into(),
        cause: problem.cause().into(),
        detail: row.detail.to_string(),
        remedy: problem.remedy().into(),
    });
    Some(pb::DetectorSource {
        name: source_of(row.watch.path.as_str())?.1.into(),
        state: row.state()?.into(),
        reported_at: at(row.at_ms),
        read: funnel.read,
        filtered: funnel.filtered,
        refused: funnel.refused,
        dropped: funnel.dropped,
        unread_age_ms: row.unread_age_ms,
        events: funnel.events,
        last_read_at: unless_never(funnel.last_read_ms),
        last_event_at: unless_never(funnel.last_event_ms),
        last_refused_at: unless_never(funnel.last_refused_ms),
        problem,
        passive: row.is_passive,
    })
}

/// Returns the fullest active quota of each key of a tenant. `None` stands for the quotas that all
/// keys share.
fn fullest_quotas(
    state: &mut State<'_>,
    tenant: &str,
) -> Result<BTreeMap<Option<Kid>, pb::QuotaUsage>, Error> {
    let mut fullest = BTreeMap::<_, pb::QuotaUsage>::new();
    if !state.may_read(Space::Usage, tenant) {
        return Ok(fullest);
    }

    let policies = state.active_policies(tenant)?;
    let parameters = state.parameters()?;
    for usage in state.rows::<Usage>(tenant)? {
        let default_quota = parameters.default_quota_of(&usage);
        let Usage {
            account,
            events,
            bytes,
        } = usage;
        let found = policies
            .all_quotas()
            .find(|(policy, at, _)| (*policy, *at) == (&account.policy, account.quota));
        let quota = match found {
            Some((.., quota)) => quota,
            None if account.is_default() => &default_quota,
            None => continue,
        };
        for (rate, stored, unit) in [
            (quota.events, events, "events"),
            (quota.bytes, bytes, "bytes"),
        ] {
            let Some(rate) = rate else { continue };
            let percent = Meter::of(rate, stored).recent(state.now_ms).1;
            // Every key has the default quota, so it is news only once it is in real use.
            if account.is_default() && percent == 0 {
                continue;
            }
            if fullest
                .get(&account.kid)
                .is_none_or(|known| percent > known.percent)
            {
                let usage = pb::QuotaUsage {
                    percent,
                    limit: rate.amount,
                    unit: unit.into(),
                    period_ms: rate.period_ms,
                };
                fullest.insert(account.kid, usage);
            }
        }
    }
    Ok(fullest)
}
