//! `cybermesh node backup|restore`. Both commands verify every piece of a snapshot against the
//! trusted genesis hash.

use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::path::Path;

use cybermesh_server::backup::{Destination, Saved, save};
use cybermesh_server::home::Home;
use cybermesh_service::Failure;

use crate::shared::nodes::NodeArgs;
use crate::shared::snapshot::{describe, open, say_rows};
use crate::terminal::{Answer, Format, progress};

pub(super) async fn backup(
    path: &Path,
    nodes: &NodeArgs,
    format: Format,
) -> Result<Answer, Failure> {
    let is_pipe = path == Path::new("-");
    if is_pipe && io::stdout().is_terminal() {
        return Err(Failure::usage(
            "standard output is a terminal",
            "name a file, or add a pipe",
        ));
    }

    let destination = if is_pipe {
        let pipe = io::stdout().as_fd().try_clone_to_owned();
        Destination::Pipe(pipe.map_err(|error| Failure::file(path, &error))?.into())
    } else {
        Destination::File(path)
    };
    let Saved { node, head, rows } = save(&nodes.find()?, &destination, &mut say_rows).await?;

    let answer = describe(format!("saved: {}", path.display()), &head, rows).field("from", node);
    match format {
        _ if !is_pipe => return Ok(answer),
        Format::Json | Format::Jsonl => progress::suspend(|| eprintln!("{}", answer.to_json())),
        Format::Table | Format::Csv => progress::suspend(|| eprint!("{}", answer.to_text())),
    }
    Ok(Answer::empty())
}

pub(super) fn restore(path: &Path, home: &Home) -> Result<Answer, Failure> {
    let (head, rows) = home.restore(path, open(path)?, &mut say_rows)?;
    let next = format!("cybermesh start --home {}", home.directory.display());
    Ok(describe(format!("loaded: {}", path.display()), &head, rows).field("next", next))
}
