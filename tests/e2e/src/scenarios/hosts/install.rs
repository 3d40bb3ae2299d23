//! Follows `docs/operating/install.md` on four machines and three computers that have only the files of a release.
//!
//! **Checks**: each `sh` block succeeds as it stands, where its first line says, and prints the `text` block that
//! follows it. No file that the owners exchange has a private key. An emptied machine votes again within a minute.
//! The same cluster then goes through backup and restore.
//!
//! **Limits**: `machine.sh` replaces `apt-get` and `systemctl`, so neither the package's scripts nor the unit's
//! hardening runs.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use cybermesh_support::Wait;
use tempfile::TempDir;

use super::timeline::now;
use crate::error::ensure;
use crate::figures::{self, Figure};
use crate::machines::{Machines, shell};
use crate::programs::Programs;
use crate::{Plan, TestError};

const GUIDE: &str = include_str!("../../../../../docs/operating/install.md");
const BACKUP_GUIDE: &str = include_str!("../../../../../docs/operating/backup.md");
const NODES: [&str; 4] = ["node-1", "node-2", "node-3", "node-4"];
const ADMINISTRATORS: [&str; 3] = ["ann", "bob", "eve"];
const EMPTIED: &str = "node-4";
/// The guide promises a receipt after this many commands.
const COMMANDS_MAX: usize = 15;
/// The time from an empty machine to its first vote.
const RETURN_MAX: Duration = Duration::from_secs(60);

/// Runs the scenario. `slack` multiplies the limit of time.
pub async fn run(plan: &Plan, slack: u32) -> Result<(), TestError> {
    let machines = Machines::new(plan, 7)?;
    let mut folder = TempDir::new()?;
    let outcome = follow_guide(plan, &machines, folder.path(), slack).await;
    folder.disable_cleanup(outcome.is_err());
    outcome.map_err(|fault| {
        TestError::Violation(format!("{fault}; the machines are in {}", folder.path().display()))
    })
}

async fn follow_guide(plan: &Plan, machines: &Machines, folder: &Path, slack: u32) -> Result<(), TestError> {
    let blocks = blocks(GUIDE);
    let [package, card, administrator, combine, start, status, receipt, backup, restore] = &blocks[..] else {
        return Err(TestError::Violation(format!("the guide has {} blocks of commands", blocks.len())));
    };
    let commands = [package, card, administrator, combine, start, status, receipt]
        .map(Block::count)
        .iter()
        .sum::<usize>();
    ensure(commands <= COMMANDS_MAX, || format!("the guide needs {commands} commands"))?;

    let dist = dist(plan, folder)?;
    let mut site = Site { computers: Vec::new() };
    for (number, name) in (1..).zip(NODES.into_iter().chain(ADMINISTRATORS)) {
        site.computers.push(Computer::boot(machines.namespace(number)?, folder, name, &dist)?);
    }
    for block in [package, card, administrator] {
        site.follow(block)?;
    }
    for node in NODES {
        site.send(node, &format!("{node}.card"), "ann")?;
    }
    for administrator in ["bob", "eve"] {
        site.send(administrator, &format!("{administrator}.key.pub"), "ann")?;
    }
    let printed = site.follow(combine)?;
    let hash =
        printed.lines().find_map(|line| line.trim().strip_prefix("genesis")).unwrap_or_default().trim();
    for node in NODES {
        site.send("ann", "chain/public", node)?;
    }
    for computer in &mut site.computers {
        computer.run(&format!("HASH={hash}"))?;
    }
    site.follow(start)?;
    site.repeat(status).await?;
    site.follow(receipt)?;
    site.follow(backup)?;

    let safe = folder.display();
    site.named(EMPTIED)?.run(&format!("cp home.tar.gz /etc/cybermesh/passphrase '{safe}'"))?;
    site.computers.retain(|computer| computer.name != EMPTIED);
    fs::remove_dir_all(folder.join(EMPTIED))?;
    let mut empty = Computer::boot(machines.namespace(4)?, folder, EMPTIED, &dist)?;
    let began = now();
    empty.run(&format!("cp '{safe}/home.tar.gz' '{safe}/passphrase' .\n{}", package.commands))?;
    site.computers.push(empty);
    site.follow(restore)?;
    site.repeat(status).await?;
    // Without node-1, each quorum needs the restored machine.
    site.named("node-1")?.run("systemctl stop cybermesh")?;
    let commands = receipt.commands.replace(r#""seq": 1"#, r#""seq": 2"#).replace(" event.", " second.");
    site.follow(&Block { commands: &commands, ..*receipt })?;
    figures::check(
        [Figure::time(
            "from an empty machine to a receipt that needs its vote",
            began,
            Some(now()),
            RETURN_MAX,
        )],
        slack,
    )?;
    site.named("node-1")?.run("systemctl start cybermesh")?;
    site.repeat(status).await?;
    back_up_and_restore(&mut site)?;
    site.repeat(status).await
}

/// Follows `docs/operating/backup.md`, with Eve's computer as the backup machine. The alert needs Prometheus.
fn back_up_and_restore(site: &mut Site) -> Result<(), TestError> {
    let blocks = blocks(BACKUP_GUIDE);
    let [by_hand, register, sign, submit, schedule, _alert, restore] = &blocks[..] else {
        return Err(TestError::Violation(format!("the guide has {} blocks of commands", blocks.len())));
    };
    site.follow(by_hand)?;
    site.follow(register)?;
    site.send("ann", "backup.gov", "bob")?;
    site.follow(sign)?;
    site.send("bob", "backup.gov", "ann")?;
    site.follow(submit)?;
    site.named("ann")?.run(&format!(
        "cp -R backup backup.recipients ../../eve/files; cp backup.key ../../{EMPTIED}/files"
    ))?;
    site.follow(schedule)?;
    site.named("eve")?
        .run(&format!("cp /var/lib/cybermesh-backup/*.age ../../{EMPTIED}/files/backup.snapshot.age"))?;
    site.follow(restore).map(drop)
}

/// Returns the folder `DIST`, or else packs the scenario's program.
fn dist(plan: &Plan, folder: &Path) -> Result<PathBuf, TestError> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    if let Some(dist) = std::env::var_os("DIST").filter(|dist| !dist.is_empty()) {
        return Ok(std::env::var_os("CLONE").map_or(root, PathBuf::from).join(dist));
    }
    let dist = folder.join("dist");
    let binaries = plan.program.parent().unwrap_or(folder);
    shell(&format!(
        "BINARIES='{}' DIST='{}' bash '{}/deploy/release/package.sh' cybermesh",
        binaries.display(),
        dist.display(),
        root.display()
    ))?;
    Ok(dist)
}

/// An `sh` block of the guide.
#[derive(Clone, Copy)]
struct Block<'a> {
    commands: &'a str,
    /// The line of the `text` block that follows directly. `…` stands for any text.
    shown: &'a str,
}

fn blocks(guide: &'static str) -> Vec<Block<'static>> {
    let mut blocks = Vec::new();
    for (commands, after) in guide.split("```sh\n").skip(1).filter_map(|rest| rest.split_once("```")) {
        let shown = after.trim_start().strip_prefix("```text\n").and_then(|text| text.lines().next());
        blocks.push(Block { commands, shown: shown.unwrap_or_default() });
    }
    blocks
}

impl Block<'_> {
    /// Counts the commands. An indented line continues a command.
    fn count(&self) -> usize {
        self.commands.lines().filter(|line| !line.starts_with(['#', ' '])).count()
    }

    fn places(&self) -> Result<Vec<&'static str>, TestError> {
        match self.commands.lines().next().unwrap_or_default() {
            "# on each machine, and on each administrator's computer" => {
                Ok([&NODES[..], &ADMINISTRATORS].concat())
            }
            "# on each machine" => Ok(NODES.into()),
            "# on each administrator's computer" => Ok(ADMINISTRATORS.into()),
            "# on Ann's computer" => Ok(vec!["ann"]),
            "# on Bob's computer" => Ok(vec!["bob"]),
            "# on the backup machine" => Ok(vec!["eve"]),
            "# on the emptied machine" | "# on the node's machine" => Ok(vec![EMPTIED]),
            other => Err(TestError::Violation(format!("`{other}` names no place"))),
        }
    }

    fn is_shown_by(&self, printed: &str) -> bool {
        printed.lines().any(|line| self.shown.split('…').all(|part| line.contains(part)))
            || self.shown.is_empty()
    }
}

/// All machines and computers.
struct Site {
    computers: Vec<Computer>,
}

impl Site {
    fn named(&mut self, name: &str) -> Result<&mut Computer, TestError> {
        let found = self.computers.iter_mut().find(|computer| computer.name == name);
        found.ok_or_else(|| TestError::Violation(format!("{name} is not running")))
    }

    /// Runs a block in each of its places, and returns the last output.
    fn follow(&mut self, block: &Block<'_>) -> Result<String, TestError> {
        let mut printed = String::new();
        for place in block.places()? {
            printed = self.named(place)?.run(block.commands)?;
            ensure(block.is_shown_by(&printed), || format!("{place} does not print `{}`", block.shown))?;
        }
        Ok(printed)
    }

    /// Repeats a block until it prints its line.
    async fn repeat(&mut self, block: &Block<'_>) -> Result<(), TestError> {
        let wait = Wait::begin();
        for place in block.places()? {
            let computer = self.named(place)?;
            while !block.is_shown_by(&computer.run(&format!("set +e\n{}\nset -e", block.commands))?) {
                Programs::new(&computer.folder).pause(&wait, block.shown).await?;
            }
        }
        Ok(())
    }

    /// Copies a file or folder from one owner to another, unless it has a private key.
    fn send(&mut self, from: &str, path: &str, to: &str) -> Result<(), TestError> {
        let target = self.named(to)?.folder.display().to_string();
        let copy =
            format!("if grep -rlE 'PRIVATE KEY|^seed:' {path}; then false; fi; cp -R {path} '{target}'");
        self.named(from)?.run(&copy).map(drop)
    }
}

/// One `bash` on a machine that `machine.sh` describes. All processes of the machine end with it.
struct Computer {
    name: &'static str,
    /// The working directory.
    folder: PathBuf,
    shell: Child,
    ends: BufReader<ChildStdout>,
}

impl Computer {
    fn boot(namespace: u32, parent: &Path, name: &'static str, dist: &Path) -> Result<Self, TestError> {
        let folder = parent.join(name).join("files");
        fs::create_dir_all(&folder)?;
        for file in fs::read_dir(dist)? {
            let file = file?;
            std::os::unix::fs::symlink(file.path(), folder.join(file.file_name()))?;
        }
        let mut shell = Command::new("timeout")
            .args(["900", "nsenter", "--net", "--target", &namespace.to_string()])
            .args(["unshare", "--mount-proc", "--pid", "--kill-child", "bash", "-e"])
            .current_dir(&folder)
            .env_clear()
            .envs([("PATH", "/usr/sbin:/usr/bin:/sbin:/bin"), ("USER", name)])
            .env("HOME", &folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let ends =
            BufReader::new(shell.stdout.take().ok_or_else(|| io::Error::other("the shell has no output"))?);
        let mut computer = Self { name, folder, shell, ends };
        computer.run(include_str!("machine.sh"))?;
        Ok(computer)
    }

    /// Runs commands that must all succeed, and returns their output.
    fn run(&mut self, commands: &str) -> Result<String, TestError> {
        let output = self.folder.with_file_name("output");
        let script = format!("{{\n{commands}\n}} </dev/null >'{}' 2>&1\necho ended\n", output.display());
        let input = self.shell.stdin.as_mut().ok_or_else(|| io::Error::other("the shell has no input"))?;
        input.write_all(script.as_bytes())?;
        let has_ended = self.ends.read_line(&mut String::new())? > 0;
        let printed = fs::read_to_string(output).unwrap_or_default();
        ensure(has_ended, || format!("a command failed on {}:\n{commands}\n{printed}", self.name))?;
        Ok(printed)
    }
}

impl Drop for Computer {
    fn drop(&mut self) {
        // Waiting closes the shell's input, which ends the shell.
        drop(self.shell.wait());
    }
}
