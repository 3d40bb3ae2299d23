//! `cybermesh cluster`: sets up a cluster and its later nodes.

mod card;
mod init;
mod join;
mod recover;

use cybermesh_service::Failure;

use crate::terminal::{Answer, Format};

const STEPS: &str = "\
To add or replace a validator (for a cluster without cards, `init --join` replaces steps 1 to 3):
  1. new machine:    cybermesh cluster card node-5 --host HOST --network NETWORK --home node
  2. with the CA:    cybermesh cluster certify node-5.card --dir chain
  3. new machine:    cybermesh cluster install chain/public --join node-5 --genesis HASH --home node
  4. administrators: cybermesh gov validators --add node-5=node/keys/validator.key.pub \\
                       --remove node-2 --key admin-1.key --key admin-2.key
  5. new machine:    cybermesh start --home node";

/// Set up a cluster, prepare a new validator, or recover a chain.
#[derive(clap::Args)]
#[command(after_help = STEPS)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Create a node's keys on its machine and write its public card to NAME.card.
    ///
    /// A card holds the node's signed public keys and address. Pass it to `cluster init` for a new
    /// chain, or to `cluster certify` to add a validator later. If the home already has keys, they
    /// are kept and only the card is regenerated, for example with a different host.
    Card(card::Create),
    /// Create a chain from validator cards, or with new keys on this machine.
    ///
    /// With cards, the command creates the genesis, CA and certificates, and encrypts the CA key
    /// with the passphrase.
    Init(Box<init::Init>),
    /// Use the CA to certify a joining node's card or issue a certificate.
    ///
    /// Certifying a card again issues a new certificate. To reuse a departing validator's name or
    /// host, first delete its card from the `public` directory. Afterward, copy that directory to
    /// the node's machine for `cluster install --join NAME`.
    Certify(card::Certify),
    /// Verify the genesis and finish setting up a node's home on its machine.
    ///
    /// If the home is already set up, the command repeats the checks and only replaces the
    /// certificate.
    Install(card::Install),
    /// Recover a chain from a snapshot after losing quorum.
    ///
    /// The first run writes the genesis for a new chain. Then run it with --install on each node
    /// home to move it to that chain. See docs/operating/backup.md for the full procedure.
    Recover(recover::Recover),
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    match &arguments.command {
        Command::Card(arguments) => card::create(arguments),
        Command::Init(arguments) => init::run(arguments),
        Command::Certify(arguments) => card::certify(arguments),
        Command::Install(arguments) => card::install(arguments),
        Command::Recover(arguments) => recover::run(arguments),
    }
}
