//! `cybermesh console`: shows the console of a remote node on this machine.

use std::net::SocketAddr;

use clap::Args;
use cybermesh_node_api::console::Proxy;
use cybermesh_service::Failure;
use cybermesh_service::process::{block_on, shutdown_signal};
use cybermesh_terminal::{Answer, Format};

use crate::shared::nodes::NodeArgs;

/// Show the console of a remote node in a browser, until Ctrl-C.
///
/// The command serves its own pages, and forwards their reads with your certificate or token to the first node
/// that answers.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Loopback address for the browser.
    ///
    /// Port 0 selects a free port. Avoid a fixed port on a shared machine:
    /// another user could serve a page there first, and leave a service worker or a genesis hash in your browser.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "IP:PORT")]
    listen: SocketAddr,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(crate) fn run(arguments: Arguments, format: Format) -> Result<Answer, Failure> {
    let mut cluster = arguments.nodes.find_any_port()?;
    // A node that `--node` names by its address has that address as its name.
    for node in cluster.nodes.iter_mut().filter(|node| node.name == node.grpc) {
        node.http.get_or_insert_with(|| node.name.clone());
    }

    block_on(async {
        let stop = shutdown_signal(false);
        let proxy = Proxy::bind(arguments.listen, cluster.channels.clone(), &cluster.nodes).await;
        let proxy = proxy.map_err(|refusal| {
            let remedy = "give --listen a free port on 127.0.0.1, and --node a node with an HTTP address";
            Failure::usage(format!("the console cannot start: {}", refusal.note), remedy)
        })?;
        let url = proxy.url(cluster.chain);
        Answer::new(url.clone()).json_field("url", url).print(format)?;
        if matches!(format, Format::Table) {
            eprintln!(
                "Open this address in a browser. Keep it secret: it reads with your rights until Ctrl-C."
            );
        }
        tokio::select! {
            () = proxy.serve() => {}
            () = stop => {}
        }
        Ok(Answer::empty())
    })
}
