//! `cybermesh console`: serves the console on this machine, and signs its actions.

use std::net::SocketAddr;

use clap::Args;
use cybermesh_console::{Console, OperatorKey, code_of_running};
use cybermesh_service::Failure;
use cybermesh_service::process::{block_on, shutdown_signal};

use crate::shared::nodes::NodeArgs;
use crate::shared::operator_session::KeyArgs;
use crate::terminal::{Answer, Format};

#[derive(Args)]
pub(crate) struct Arguments {
    /// Print a new login code for the running console.
    #[arg(long, conflicts_with_all = ["listen", "published"])]
    code: bool,
    /// Run in read-only mode, without loading a key.
    #[arg(long, conflicts_with = "key")]
    read_only: bool,
    /// Loopback address to listen on.
    ///
    /// Port 0 picks a free port. Avoid a fixed port on a shared machine: another user could serve a
    /// page there first and install a service worker in your browser that steals the login code.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "IP:PORT")]
    listen: SocketAddr,
    /// For containers: allow any --listen address and don't print a code.
    ///
    /// The console doesn't use TLS, so only publish the port on the host's loopback interface.
    #[arg(long)]
    published: bool,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(crate) fn run(arguments: Arguments, format: Format) -> Result<Answer, Failure> {
    let Arguments {
        code,
        read_only,
        listen,
        published,
        key,
        nodes,
    } = arguments;
    let cluster = nodes.find_any_port()?;
    let mut listed = cluster.nodes().to_vec();
    // A node that `--node` names by its address has that address as its name.
    for node in listed.iter_mut().filter(|node| node.name == node.grpc) {
        node.http.get_or_insert_with(|| node.name.clone());
    }

    let cluster = cluster.with_nodes(listed);

    let file = key.file(&cluster);
    let signs = !read_only && (key.key.is_some() || file.exists());
    if code {
        let (url, code) = code_of_running(&cluster, signs.then_some(file.as_path()))?;
        return Ok(invitation(&url, code));
    }
    let key = if signs {
        Some(OperatorKey {
            keys: key.open(&cluster)?.into(),
            file,
        })
    } else {
        None
    };

    block_on(async {
        let stop = shutdown_signal(false);
        let console = Console::bind(listen, published, cluster, key).await?;
        let answer = if published {
            Answer::new("the console runs; `cybermesh console --code` admits a browser")
        } else {
            invitation(&console.url, console.fresh_code()?)
        };
        let note = "the pages only read; to act, pass an operator's key with --key";
        answer
            .optional("note", (!signs).then_some(note))
            .print(format)?;

        tokio::select! {
            () = console.serve() => {}
            () = stop => {}
        }
        Ok(Answer::empty())
    })
}

fn invitation(url: &str, code: String) -> Answer {
    let answer = Answer::new(
        "open the console in a browser, and paste the code; it works once, for an hour",
    );
    answer
        .optional("url", cybermesh_answers::optional(url))
        .field("code", code)
}
