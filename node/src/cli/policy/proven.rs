//! Reads the proven policies of `*` and of the tenants, at one height.

use std::collections::BTreeMap;

use clap::Args;
use cybermesh_client::{Client, Cluster};
use cybermesh_executor::policy::{Policy, PolicyId};
use cybermesh_executor::rows::{Mode, Policies, Revision, Row};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_service::{Exit, Failure};

use crate::cli::access::parse_tenant;
use crate::cli::nodes::{NodeArgs, as_of};
use crate::cli::output::Answer;
use crate::cli::rule_rows::complete_for;

#[derive(Args)]
pub(in crate::cli) struct Tenants {
    /// Cover only this tenant, and the policies of `*`. By default, the list has every tenant that you may read.
    #[arg(long, value_parser = parse_tenant)]
    pub(super) tenant: Option<String>,
    #[command(flatten)]
    pub(super) nodes: NodeArgs,
}

/// The policies that a command covers.
pub(in crate::cli) struct Proven {
    pub(in crate::cli) decision: Decision,
    /// The covered tenants, without `*`.
    pub(in crate::cli) tenants: Vec<String>,
    pub(super) has_every_tenant: bool,
    /// The row of `*` and of each covered tenant.
    pub(in crate::cli) rows: BTreeMap<String, Policies>,
}

impl Proven {
    /// Reads the policies of one tenant or of all readable ones, and lets `more` read further rows at that height.
    pub(in crate::cli) async fn query<T>(
        cluster: &Cluster,
        tenant: Option<&str>,
        more: impl AsyncFn(&mut Client, Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let read = async |client: &mut Client| {
            let (decision, known) = client.tenants_with(tenant).await?;
            let wanted =
                known.iter().map(String::as_str).filter(|name| tenant.is_none_or(|only| only == *name));
            let mut rows = BTreeMap::new();
            for name in wanted.chain([ALL_TENANTS]) {
                match client.rows_of(Policies::SPACE, &[name], &decision).await {
                    Err(failure)
                        if failure.exit == Exit::Access && tenant.is_none() && name != ALL_TENANTS => {}
                    found => drop(rows.insert(name.to_owned(), found?.pop().unwrap_or_default())),
                }
            }
            let tenants = Vec::from_iter(rows.keys().filter(|name| *name != ALL_TENANTS).cloned());
            more(client, Self { decision, has_every_tenant: tenants.len() == known.len(), tenants, rows })
                .await
        };
        cluster.query(async |mut client| client.at_one_height(&read).await).await
    }

    /// Returns the newest revision of each policy that is not removed.
    pub(super) fn current(&self) -> impl Iterator<Item = &Revision> {
        self.rows.values().flat_map(|row| &row.current)
    }

    /// Begins the answer that shows a list.
    pub(super) fn answer(&self, headline: String) -> Answer {
        Answer::new(headline)
            .field("proven", as_of(&self.decision))
            .field("complete for", complete_for(&self.tenants, self.has_every_tenant))
    }
}

/// Returns the enabled policies of a tenant and of `*`.
pub(in crate::cli) async fn enabled_policies(nodes: &NodeArgs, tenant: &str) -> Result<Vec<Policy>, Failure> {
    let proven = Proven::query(&nodes.find()?, Some(tenant), async |_, proven| Ok(proven)).await?;
    let enabled = proven.current().filter(|revision| revision.mode == Mode::Enabled);
    Ok(enabled.map(|revision| Policy::clone(&revision.policy)).collect())
}

/// A policy's name as the user has written it, with or without its tenant.
#[derive(Clone)]
pub(super) struct Name {
    pub(super) tenant: Option<String>,
    name: String,
}

impl Name {
    /// Parses `NAME` or `TENANT/NAME`.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        match text.split_once('/') {
            Some((tenant, name)) => Ok(Self { tenant: Some(parse_tenant(tenant)?), name: name.to_owned() }),
            None => Ok(Self { tenant: None, name: text.to_owned() }),
        }
    }

    pub(super) fn matches(&self, id: &PolicyId) -> bool {
        id.name.as_str() == self.name
            && self.tenant.as_deref().is_none_or(|tenant| tenant == id.tenant.as_str())
    }

    /// Returns the only one of these revisions that has the name. `kind` describes them for an error.
    pub(super) fn find<'r>(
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
