//! Starts and ends an agent. The rules stay active after its end.

use std::net::SocketAddr;
use std::path::PathBuf;

use cybermesh_proto::{Code, Height};
use cybermesh_service::logs::{self, Levels, LogFormat};
use cybermesh_service::process::{VERSION, block_on, shutdown_signal};
use cybermesh_service::{Exit, Failure, listen};
use prometheus::Registry;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::args::RunArgs;
use crate::enforcer::{Enforcer, Parts};
use crate::follower::Follower;
use crate::home::{Home, Lock, OUTPUTS, STATUS, dropping_damage, log_failed_save};
use crate::link::{Followed, Link};
use crate::membership::{Member, Membership, read_ticket};
use crate::metrics::Metrics;
use crate::outputs::{OutputArgs, Outputs};
use crate::status::Status;
use crate::stored::{self, keep_saved};

/// The content of `outputs.json`, with which `pause` and `resume` reach the outputs while no agent
/// runs.
#[derive(Serialize, Deserialize)]
pub(crate) struct LastOutputs {
    /// The working directory, against which relative paths count.
    pub(crate) directory: PathBuf,
    pub(crate) outputs: OutputArgs,
}

/// Installs the logger, and runs an agent on the calling thread until Ctrl-C or SIGTERM.
pub fn run(args: RunArgs) -> Result<(), Failure> {
    let invalid = || {
        Failure::usage(
            format!("invalid log level {}", args.log),
            "use error, warn, info or debug",
        )
    };
    logs::start(
        &Levels::from_text(&args.log).ok_or_else(invalid)?,
        LogFormat::Json,
    )?;
    block_on(async { run_until(args, shutdown_signal(false)).await })
}

/// Runs an agent until `stop` completes, or until the nodes agree to refuse it.
async fn run_until(args: RunArgs, stop: impl Future<Output = ()>) -> Result<(), Failure> {
    if args.outputs.is_empty() {
        let remedy = "add --nftables, --file PATH --format FORMAT, or --listen ADDR; try --nftables --dry-run first";
        return Err(Failure::usage(
            "the agent has no output, so it would enforce nothing",
            remedy,
        ));
    }

    args.outputs.check()?;
    let (home, _lock, member) = open(&args).await?;
    let membership = member.membership.clone();
    let Membership { path, ticket, .. } = &membership;
    tracing::info!(event = "agent_started", version = VERSION, %path, home = %home.path().display(), genesis = %ticket.genesis);

    // A proof of the previous run must not make this one ready.
    let mut status = Status::read(&home, ticket.genesis);
    if std::mem::take(&mut status.has_had_proof) {
        log_failed_save(home.write_json(STATUS, &status));
    }

    let registry = Registry::new();
    let metrics = Metrics::new(&registry);
    let outputs = Outputs::start(&args.outputs, home.path(), ticket.addresses(), &registry).await?;
    let mut tasks = JoinSet::new();
    if let Some(address) = args.metrics {
        tasks.spawn(serve_metrics(address, registry)?);
    }
    let directory = std::env::current_dir().unwrap_or_else(|_| home.path().to_owned());
    log_failed_save(home.write_json(
        OUTPUTS,
        &LastOutputs {
            directory,
            outputs: args.outputs,
        },
    ));

    let restored = dropping_damage(stored::read(&home, &membership)).map(|set| status.advance(set));
    let set = restored.clone().unwrap_or_default();
    let epochs = home.epochs(ticket.epochs());
    let floor = status
        .height
        .max(epochs.ends.last().map_or(Height::ZERO, |end| end.height));
    let stored = watch::Sender::new(set.clone());
    let status = watch::Sender::new(status);

    let mut writers = JoinSet::new();
    let for_rules = home.clone();
    let for_status = home.clone();
    let owner = membership.clone();
    writers.spawn(keep_saved(stored.subscribe(), move |set| {
        stored::write(&for_rules, &owner, set)
    }));
    writers.spawn(keep_saved(status.subscribe(), move |status| {
        for_status.write_json(STATUS, status)
    }));

    let (link_state, followed) = watch::channel(Followed::default());
    let parts = Parts {
        home: home.clone(),
        member: member.clone(),
        outputs,
        metrics: metrics.clone(),
        followed,
        stored,
        status,
    };

    let mut enforcer = Enforcer::new(parts, member.cluster()?);
    if let Some(set) = restored {
        enforcer.restore(set).await;
    }

    let follower = Follower::new(path, ticket.peers, set, floor);
    tasks.spawn(Link::new(home.clone(), member, follower, epochs, link_state, metrics)?.run());

    let ended = drive(enforcer, tasks, stop).await;
    writers.join_all().await;
    if ended
        .as_ref()
        .is_err_and(|failure| failure.refusal_code() == Some(Code::AgentUnknown))
    {
        let status = Status {
            is_removed: true,
            ..Status::read(&home, ticket.genesis)
        };
        log_failed_save(home.write_json(STATUS, &status));
    }
    tracing::info!(event = "agent_stopped");
    ended
}

/// Runs the main loop. A step is never cut off, so the outputs always have a whole set of rules.
async fn drive(
    mut enforcer: Enforcer,
    mut tasks: JoinSet<Result<(), Failure>>,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    tokio::pin!(stop);
    let ended = loop {
        enforcer.step().await;
        tokio::select! {
            () = &mut stop => break Ok(()),
            Some(ended) = tasks.join_next() => break ended.unwrap_or_else(|error| Err(internal(&error))),
            () = enforcer.wait() => {}
        }
    };
    tasks.shutdown().await;
    ended
}

/// Locks the home, and takes the ticket of `--join`.
async fn open(args: &RunArgs) -> Result<(Home, Lock, Member), Failure> {
    let ticket = match args.join.as_deref().map(read_ticket) {
        // The owner of an enrolled host may delete the ticket, and leave the option.
        Some(Err(failure)) if is_enrolled(args) => {
            tracing::info!(event = "agent_needs_no_ticket", cause = %failure);
            None
        }
        ticket => ticket.transpose()?,
    };

    let home = if ticket.is_some() {
        Home::create(args.home())
    } else {
        Home::open(args.home())
    }?;
    let lock = home.lock().await?;
    let member = match ticket {
        Some(ticket) => Member::join(&home, &ticket, args.record.name(), &args.record.attributes)?,
        None => Member::read(&home)?,
    };
    Ok((home, lock, member))
}

fn is_enrolled(args: &RunArgs) -> bool {
    let membership = Home::open(args.home()).and_then(|home| Membership::read(&home));
    matches!(membership, Ok(Some(Membership { enrolled: true, .. })))
}

fn serve_metrics(
    address: SocketAddr,
    registry: Registry,
) -> Result<impl Future<Output = Result<(), Failure>>, Failure> {
    let unusable = |error| {
        Failure::usage(
            format!("--metrics {address}: {error}"),
            "choose a free address of this host",
        )
    };
    let listener = listen::open(address).map_err(unusable)?;
    tracing::info!(event = "agent_metrics", address = %listener.local_addr().map_err(unusable)?);
    Ok(async move {
        cybermesh_service::metrics::serve_alone(listener, registry).await;
        Ok(())
    })
}

fn internal(cause: &dyn std::fmt::Display) -> Failure {
    let remedy = Some("please report this line".to_owned());
    Failure {
        exit: Exit::Error,
        what: format!("internal error in a task: {cause}"),
        because: None,
        remedy,
    }
}
