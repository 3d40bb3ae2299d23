//! `cybermesh cluster recover`: writes the genesis of a chain that continues a snapshot, and
//! installs it in a home.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_keys::{Fast, read_public_file};
use cybermesh_proto::ChainId;
use cybermesh_proto::consensus::ValidatorSet;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::limits::GENESIS_BYTES_MAX;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::home::{continued_genesis, install_continued};
use cybermesh_service::time::{format_duration, utc_from_ms};
use cybermesh_service::{Failure, files};

use crate::shared::node_home::{NodeHome, pairs};
use crate::shared::nodes::{as_of, parse_genesis};
use crate::shared::snapshot::say_rows;
use crate::terminal::Answer;

#[derive(Args)]
pub(super) struct Recover {
    /// A snapshot of the old chain.
    file: PathBuf,
    /// The trusted genesis hash.
    ///
    /// Pass the old chain's hash, or the new chain's with --install.
    #[arg(long, env = "CYBERMESH_GENESIS")]
    genesis: String,
    /// File to write the new genesis to.
    #[arg(long, default_value = "genesis.new.cbor")]
    out: PathBuf,
    /// A validator of the new chain (repeatable).
    ///
    /// Defaults to the snapshot's validator set.
    #[arg(long, value_name = "NAME=FILE.pub")]
    validator: Vec<String>,
    /// Install this new genesis and its initial state in --home.
    #[arg(long, value_name = "GENESIS", conflicts_with_all = ["out", "validator"])]
    install: Option<PathBuf>,
    #[command(flatten)]
    home: NodeHome,
}

pub(super) fn run(arguments: &Recover) -> Result<Answer, Failure> {
    let trusted = parse_genesis(&arguments.genesis)?;
    match &arguments.install {
        None => write_genesis(arguments, trusted),
        Some(genesis) => install(arguments, genesis, trusted),
    }
}

fn write_genesis(arguments: &Recover, old: ChainId) -> Result<Answer, Failure> {
    let Recover {
        file,
        out,
        validator,
        ..
    } = arguments;
    let validators = if validator.is_empty() {
        None
    } else {
        Some(read_validators(validator)?)
    };
    let trusted = continued_genesis(file, old, validators, &mut say_rows)?;
    let genesis = trusted.genesis();
    files::create(out, &encode_canonical(genesis))?;
    let hash = trusted.chain();
    let names: Vec<_> = genesis
        .validators
        .iter()
        .map(|member| member.name.as_str())
        .collect();
    let options = format!("--install {} --genesis {hash} --home HOME", out.display());
    let then = "repeat later governance, above all revocations; give the new hash to all clients and agents";
    let set_back_ms = genesis.continues.as_ref().map_or(0, |last| {
        last.time_us.ms().saturating_sub(genesis.time_us.ms())
    });
    let set_back = format!(
        "by {}; stop here if this computer's clock is wrong",
        format_duration(set_back_ms)
    );
    Ok(Answer::new(format!(
        "wrote the genesis of a new chain: {}",
        out.display()
    ))
    .field("genesis", hash.to_string())
    .field(
        "continues",
        genesis.continues.as_ref().map(as_of).unwrap_or_default(),
    )
    .field("begins", utc_from_ms(genesis.time_us.ms()))
    .optional("time goes back", (set_back_ms > 0).then_some(set_back))
    .field_as("validators", names.join(", "), names)
    .field(
        "next",
        format!("cybermesh cluster recover {} {options}", file.display()),
    )
    .field("then", then))
}

fn read_validators(texts: &[String]) -> Result<ValidatorSet, Failure> {
    let mut validators = Vec::new();
    for (name, file) in pairs(texts, "--validator", "NAME=FILE.pub")? {
        validators.push(read_public_file(file.as_ref())?.validator(&name)?);
    }
    ValidatorSet::new(validators)
        .ok_or_else(|| Failure::usage("too many validators", "name at most 128"))
}

fn install(arguments: &Recover, path: &Path, new: ChainId) -> Result<Answer, Failure> {
    let home = arguments.home.directory()?;
    let genesis = TrustedGenesis::open(&files::read(path, GENESIS_BYTES_MAX)?, new, &Fast)
        .map_err(|refusal| {
            Failure::failed_check(path.display().to_string(), refusal).with_remedy(
                "pass the new genesis and the new hash that `cybermesh cluster recover` printed",
            )
        })?;
    let installed = install_continued(home, &genesis, &arguments.file, &mut say_rows)?;
    let answer = Answer::new(format!("installed the new chain in {}", home.display()))
        .field("genesis", new.to_string())
        .field("state root", installed.state_root.to_string())
        .field("next", format!("cybermesh start --home {}", home.display()));
    let note = "the home already had this genesis, so the node signs only after a quorum of other validators runs";
    Ok(if installed.repeated {
        answer.field("note", note)
    } else {
        answer
    })
}
