//! `cybermesh snapshot`: saves, verifies and loads snapshot files. Each command verifies every piece against the
//! trusted genesis hash.

use std::fs::File;
use std::io::{self, IsTerminal as _, Seek as _};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Subcommand;
use cybermesh_api::pb;
use cybermesh_client::ClientError;
use cybermesh_proto::snapshot::SnapshotPiece;
use cybermesh_proto::wire::{Wire as _, decode_canonical};
use cybermesh_proto::{ChainId, Refusal};
use cybermesh_server::home::Home;
use cybermesh_server::snapshot::{SnapshotFile, SnapshotWriter, check_part};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_terminal::{Answer, Format};
use cybermesh_verify::{HeadVerifier, PureRust, VerifiedHead, VerifiedPart, WantedPart};
use tokio::time::timeout;
use tonic::Streaming;

use crate::shared::node_home::NodeHome;
use crate::shared::nodes::{GenesisArg, NodeArgs, as_of};

/// The command gives up when a node sends no piece for 60 s.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);
/// Long work prints a line every 5 s.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Save the newest certified state of a running node.
    ///
    /// The file contains no private keys, no safety record and no past events.
    Save {
        /// The file to create, or `-` for standard output. With `-`, the report goes to standard error.
        file: PathBuf,
        #[command(flatten)]
        nodes: NodeArgs,
    },
    /// Verify offline that a snapshot file is authentic and complete.
    Verify {
        /// The snapshot file, or `-` for standard input.
        file: PathBuf,
        #[command(flatten)]
        genesis: GenesisArg,
    },
    /// Build the state store of a stopped node from a snapshot file.
    ///
    /// The node must have no state store. A validator that has lost its safety record asks the other
    /// validators for its earlier statements before it signs again.
    Load {
        /// The snapshot file, or `-` for standard input.
        file: PathBuf,
        #[command(flatten)]
        home: NodeHome,
    },
}

pub(crate) fn run(command: &Command, format: Format) -> Result<Answer, Failure> {
    match command {
        Command::Save { file, nodes } if is_standard(file) => {
            if io::stdout().is_terminal() {
                return Err(Failure::usage("standard output is a terminal", "name a file, or add a pipe"));
            }
            let answer = block_on(save(file, nodes))?;
            match format {
                Format::Json | Format::Jsonl => eprintln!("{}", answer.to_json()),
                Format::Table | Format::Csv => eprint!("{}", answer.to_text()),
            }
            Ok(Answer::empty())
        }
        Command::Save { file, nodes } => block_on(save(file, nodes)),
        Command::Verify { file, genesis } => verify(file, open(file)?, None, genesis.trusted()?),
        Command::Load { file, home } => load(file, &Home::open(home.folder()?, &[])?),
    }
}

fn is_standard(path: &Path) -> bool {
    path == Path::new("-")
}

fn duplicate(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

fn open(path: &Path) -> Result<File, Failure> {
    let file = if is_standard(path) { duplicate(io::stdin()) } else { File::open(path) };
    file.map_err(|error| Failure::file(path, &error))
}

async fn save(path: &Path, nodes: &NodeArgs) -> Result<Answer, Failure> {
    let mut client = nodes.find()?.client().await?;
    let node = client.name().to_owned();
    let genesis = client.light_client().genesis();
    let mut verifier = HeadVerifier::new(genesis);
    let file = if is_standard(path) {
        duplicate(io::stdout()).and_then(|pipe| SnapshotWriter::pipe(pipe, genesis))
    } else {
        SnapshotWriter::create(path, genesis)
    };
    let file = file.map_err(|error| Failure::file(path, &error))?;
    // A reply adds a tag and a length to its piece.
    let mut raw = client.raw().clone().max_decoding_message_size(SnapshotPiece::BYTES_MAX + 16);
    let replies = raw.snapshot(pb::SnapshotRequest {}).await;
    let replies = replies.map_err(|status| ClientError::from_status(&node, &status))?.into_inner();
    let mut download = Download { node, replies, path, file };

    while verifier.wanted().is_some() {
        download.next(|piece| verifier.accept(piece, &PureRust)).await?;
    }
    let head = verifier.finish().ok_or_else(|| download.broken("the head is incomplete"))?;
    let mut progress = Progress::new();
    let mut wanted = vec![WantedPart::first(head.decision())];
    while let Some(next) = wanted.pop() {
        let part = download.next(|piece| check_part(&next, piece)).await?;
        progress.add("saving", &part);
        wanted.extend_from_slice(part.next());
    }
    download.file.finish().map_err(|error| Failure::file(path, &error))?;
    Ok(describe(format!("saved: {}", path.display()), &head, progress.rows).field("from", download.node))
}

/// The stream of a node, and the file that receives its verified pieces.
struct Download<'a> {
    node: String,
    replies: Streaming<pb::SnapshotReply>,
    path: &'a Path,
    file: SnapshotWriter,
}

impl Download<'_> {
    async fn next<T>(
        &mut self,
        check: impl FnOnce(SnapshotPiece) -> Result<T, Refusal>,
    ) -> Result<T, Failure> {
        let bytes = match timeout(PIECE_TIMEOUT, self.replies.message()).await {
            Ok(Ok(Some(reply))) => reply.piece,
            Ok(Ok(None)) => return Err(self.broken("the stream ended before the last part")),
            Ok(Err(status)) => return Err(ClientError::from_status(&self.node, &status).into()),
            Err(_) => return Err(self.broken("the stream has stalled")),
        };
        let invalid = |refusal| ClientError::invalid_reply(&self.node, refusal);
        let checked = decode_canonical(&bytes).and_then(check).map_err(invalid)?;
        self.file.append(&bytes).map_err(|error| Failure::file(self.path, &error))?;
        Ok(checked)
    }

    fn broken(&self, cause: &str) -> Failure {
        ClientError::Unreachable { node: self.node.clone(), cause: cause.into() }.into()
    }
}

fn verify(path: &Path, input: File, copy: Option<File>, chain: ChainId) -> Result<Answer, Failure> {
    let mut file = SnapshotFile::read(path, input, copy, chain)?;
    let mut progress = Progress::new();
    while let Some(part) = file.next_part()? {
        progress.add("verifying", &part);
    }
    Ok(describe(format!("verified: {}", path.display()), file.head(), progress.rows))
}

fn load(path: &Path, home: &Home) -> Result<Answer, Failure> {
    let failed = |error| Failure::file(path, &error);
    let input = open(path)?;
    // The first pass ensures that a bad file changes nothing in the home. The second pass reads a copy of a pipe.
    let copy = if input.metadata().map_err(failed)?.is_file() { None } else { Some(home.unnamed_file()?) };
    let mut again = copy.as_ref().unwrap_or(&input).try_clone().map_err(failed)?;
    let answer = verify(path, input, copy, home.genesis.chain())?;
    again.rewind().map_err(failed)?;
    let mut progress = Progress::new();
    let file = SnapshotFile::read(path, again, None, home.genesis.chain())?;
    home.load_snapshot(file, |step, rows| progress.show(step, rows))?;
    let next = format!("cybermesh start --home {}", home.folder.display());
    Ok(answer.with_headline(format!("loaded: {}", path.display())).field("next", next))
}

fn describe(headline: String, head: &VerifiedHead, rows: u64) -> Answer {
    let decision = head.decision();
    Answer::new(headline)
        .field("genesis", decision.chain.to_string())
        .field("as of", as_of(decision))
        .json_field("height", decision.height.get())
        .json_field("time_ms", decision.time_us.ms())
        .field_as("epoch", decision.epoch.to_string(), decision.epoch.get())
        .field("decision", decision.hash().to_string())
        .field("state root", decision.state_root.to_string())
        .field_as("rows", rows.to_string(), rows)
}

/// Counts rows, and reports them on standard error.
pub(crate) struct Progress {
    rows: u64,
    shown: Instant,
}

impl Progress {
    pub(crate) fn new() -> Self {
        Self { rows: 0, shown: Instant::now() }
    }

    fn add(&mut self, step: &str, part: &VerifiedPart) {
        self.rows += part.rows().len() as u64;
        self.show(step, self.rows);
    }

    pub(crate) fn show(&mut self, step: &str, rows: u64) {
        if self.shown.elapsed() >= PROGRESS_INTERVAL {
            self.shown = Instant::now();
            eprintln!("{step}: {rows} rows so far");
        }
    }
}
