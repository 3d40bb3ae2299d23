//! `cybermesh gateway check`: maps whole logs, and replays their events with policies. See
//! `docs/reference/presets.md`.

mod logs;
mod replay;
mod report;

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{Arg, Args};
use cybermesh_answers::policy_text;
use cybermesh_gateway::{CONFIG_REMEDY, Settings};
use cybermesh_model::chain::Chain;
use cybermesh_model::policy::Policy;
use cybermesh_model::rows::{Groups, KeyRow};
use cybermesh_policy::fleet::Fleet;
use cybermesh_policy::rehearsal::producer_key;
use cybermesh_policy::whatif::WhatIfError;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::wire::Text;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;

use self::report::Report;
use super::sources::SourceArgs;
use crate::shared::first_changes::named_policies;
use crate::shared::nodes::NodeArgs;
use crate::terminal::Answer;

/// The options whose values are logs.
const LOG_OPTIONS: [&str; 8] = [
    "suricata", "zeek", "wazuh", "falco", "sshd", "fail2ban", "crowdsec", "ocsf",
];

const INPUT_REMEDY: &str = "name a file, or pipe records in, such as those of `journalctl -o json`";

#[derive(Args)]
#[command(mut_args = takes_several_logs)]
pub(super) struct Check {
    /// Files to read with a source from --config, or `-` for stdin.
    ///
    /// Defaults to the source's file or journal, falling back to stdin.
    log: Vec<PathBuf>,
    #[command(flatten)]
    sources: SourceArgs,
    /// Check only the source with this file, topic, Redis stream or HTTP path.
    #[arg(long, value_name = "NAME", hide_short_help = true)]
    source: Option<String>,
    /// Replay these policy files or presets.
    #[arg(long, value_name = "FILE", num_args = 1.., default_value = cybermesh_local::presets::ALL)]
    policy: Vec<String>,
    /// Replay this tenant's enabled policies from the cluster.
    #[arg(long, value_name = "TENANT", conflicts_with = "policy")]
    policies_of: Option<String>,
    /// Replay as a key in these groups, in addition to its preset groups.
    ///
    /// The `daily` group adds a per-day count to the sshd and fail2ban policies.
    #[arg(
        long = "group",
        value_name = "GROUP",
        value_delimiter = ',',
        hide_short_help = true
    )]
    groups: Vec<String>,
    /// Give each host its own host key, as `agent enrol` does.
    ///
    /// The report then shows which subjects would only be blocked on individual hosts. By default,
    /// all events come from a single trusted key.
    #[arg(long)]
    host_keys: bool,
    /// Ignore all `never_block` entries, including private ranges.
    #[arg(long)]
    without_never_block: bool,
    /// Maximum number of subjects to list.
    #[arg(long, default_value_t = 50, hide_short_help = true)]
    limit: usize,
    #[command(flatten)]
    nodes: NodeArgs,
}

/// Lets a shell's pattern follow an option, as in `--sshd auth.log*`.
fn takes_several_logs(argument: Arg) -> Arg {
    if LOG_OPTIONS.contains(&argument.get_id().as_str()) {
        argument.num_args(1..)
    } else {
        argument
    }
}

pub(super) fn run(arguments: &Check) -> Result<Answer, Failure> {
    let policies = policies(arguments)?;
    // The short options name no tenant, so the events belong to that of the policies.
    let own = policies
        .iter()
        .map(|policy| policy.id.tenant.as_str())
        .find(|tenant| *tenant != ALL_TENANTS);
    let settings = arguments
        .sources
        .settings("cybermesh", own.unwrap_or("test"))?;
    if settings.sources.is_empty() && settings.direct.is_empty() {
        return Ok(Answer::new(
            "the file is valid; it has only sockets, which map no record",
        ));
    }
    let mut survey = logs::open(arguments, &settings)?;

    let policy_names: Vec<_> = policies
        .iter()
        .map(|policy| policy.id.name.to_string())
        .collect();
    let unknown_groups = unknown_groups(&arguments.groups, &policies);
    let chain = Chain::without_genesis();
    let mut fleet =
        Fleet::new(&chain, policies, key(arguments, &settings)?).map_err(replay_failure)?;

    let period_ms = replay::run(&mut survey, &mut fleet).map_err(replay_failure)?;

    let report = Report {
        arguments,
        settings: &settings,
        survey: &survey,
        fleet: &fleet,
        period_ms,
        unknown_groups,
    };
    Ok(report.answer(&policy_names))
}

fn policies(arguments: &Check) -> Result<Vec<Policy>, Failure> {
    let mut policies = match &arguments.policies_of {
        Some(tenant) => block_on(
            arguments
                .nodes
                .find()?
                .state(|state| state.all_policies(Some(tenant))),
        )?
        .enabled(),
        None => [vec![Policy::defaults()], named_policies(&arguments.policy)?].concat(),
    };
    if arguments.without_never_block {
        for policy in &mut policies {
            policy.never_block.clear();
        }
    }
    Ok(policies)
}

/// Returns the groups that no policy names, which are most likely typing errors.
fn unknown_groups<'a>(groups: &'a [String], policies: &[Policy]) -> Vec<&'a String> {
    let texts: String = policies.iter().map(policy_text::print).collect();
    groups
        .iter()
        .filter(|group| !texts.contains(group.as_str()))
        .collect()
}

/// Returns the key that sends the events. It is in the group of each preset.
fn key(arguments: &Check, settings: &Settings) -> Result<KeyRow, Failure> {
    let tenant = Text::new(&settings.tenant)
        .ok_or_else(|| Failure::usage("`tenant` is invalid", CONFIG_REMEDY))?;
    let presets = settings
        .presets
        .iter()
        .filter_map(|(preset, _)| preset.as_ref());
    let groups: BTreeSet<_> = presets
        .chain(&arguments.groups)
        .filter_map(|group| Text::new(group))
        .collect();
    let role = if arguments.host_keys {
        Role::Host
    } else {
        Role::Producer
    };
    let key = producer_key(
        tenant,
        Text::of_bytes(b"detector"),
        Groups::truncated(groups),
        10_000,
    );
    Ok(KeyRow { role, ..key })
}

fn replay_failure(error: WhatIfError) -> Failure {
    Failure::usage(error.to_string(), "check fewer policies, or a shorter log")
}
