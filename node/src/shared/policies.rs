//! Reads the proven policies of `*` and of the tenants, at one height.

use std::collections::BTreeMap;

use clap::Args;
use cybermesh_answers::{Error, State, pb};
use cybermesh_model::policy::{Policy, PolicyId};
use cybermesh_model::rows::{Mode, Policies, Revision, Row};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_service::Failure;
use cybermesh_terminal::Answer;

use super::nodes::{NodeArgs, with_proof};
use crate::shared::grant::parse_tenant;

#[derive(Args)]
pub(crate) struct Tenants {
    /// Cover only this tenant, and the policies of `*`. By default, the list has every tenant that you may read.
    #[arg(long, value_parser = parse_tenant)]
    pub(crate) tenant: Option<String>,
    #[command(flatten)]
    pub(crate) nodes: NodeArgs,
}

/// The policies that a command covers.
pub(crate) struct Proven {
    pub(crate) as_of: pb::AsOf,
    /// The row of `*` and of each covered tenant.
    pub(crate) rows: BTreeMap<String, Policies>,
}

impl Proven {
    /// Reads the policies of one tenant, or of all readable ones.
    pub(crate) fn read(state: &mut State<'_>, tenant: Option<&str>) -> Result<Self, Error> {
        let mut rows = BTreeMap::new();
        for name in state.tenants(Policies::SPACE, tenant)?.into_iter().chain([ALL_TENANTS.into()]) {
            rows.insert(name.clone(), state.policies(&name)?);
        }
        Ok(Self { as_of: state.as_of(&[]).unwrap_or_default(), rows })
    }

    /// Returns the newest revision of each policy that is not removed.
    pub(crate) fn current(&self) -> impl Iterator<Item = &Revision> {
        self.rows.values().flat_map(|row| &row.current)
    }

    /// Begins the answer that shows a list.
    pub(crate) fn answer(&self, headline: String) -> Answer {
        with_proof(Answer::new(headline), Some(&self.as_of), None)
    }
}

/// Returns the enabled policies of a tenant and of `*`.
pub(crate) async fn enabled_policies(nodes: &NodeArgs, tenant: &str) -> Result<Vec<Policy>, Failure> {
    let proven = nodes.find()?.read(|state| Proven::read(state, Some(tenant))).await?;
    let enabled = proven.current().filter(|revision| revision.mode == Mode::Enabled);
    Ok(enabled.map(|revision| Policy::clone(&revision.policy)).collect())
}

/// A policy's name as the user has written it, with or without its tenant.
#[derive(Clone)]
pub(crate) struct Name {
    pub(crate) tenant: Option<String>,
    name: String,
}

impl Name {
    /// Parses `NAME` or `TENANT/NAME`.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        match text.split_once('/') {
            Some((tenant, name)) => Ok(Self { tenant: Some(parse_tenant(tenant)?), name: name.to_owned() }),
            None => Ok(Self { tenant: None, name: text.to_owned() }),
        }
    }

    pub(crate) fn matches(&self, id: &PolicyId) -> bool {
        id.name.as_str() == self.name
            && self.tenant.as_deref().is_none_or(|tenant| tenant == id.tenant.as_str())
    }

    /// Returns the only one of these revisions that has the name. `kind` describes them for an error.
    pub(crate) fn find<'r>(
        &self,
        kind: &str,
        revisions: impl Iterator<Item = &'r Revision>,
    ) -> Result<&'r Revision, Failure> {
        match Vec::from_iter(revisions.filter(|revision| self.matches(&revision.policy.id))).as_slice() {
            [only] => Ok(only),
            [] => Err(Failure::not_found(format!("found no {kind} {}", self.name))
                .with_remedy("see `cybermesh policy list` and `cybermesh policy history`")),
            several => {
                let ids = Vec::from_iter(several.iter().map(|revision| revision.policy.id.to_string()));
                let what = format!("several tenants have a {kind} {}", self.name);
                Err(Failure::usage(what, format!("write one of {}", ids.join(", "))))
            }
        }
    }
}
