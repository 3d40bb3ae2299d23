//! The plans that come with the simulator: one file each in `plans/`.

use super::Plan;

macro_rules! plans {
    ($($name:literal),+ $(,)?) => {
        /// The name and TOML text of each plan, in the order of the result table.
        const TEXTS: &[(&str, &str)] =
            &[$(($name, include_str!(concat!("../../plans/", $name, ".toml")))),+];
    };
}

plans!(
    "calm",
    "lossy",
    "jitter",
    "late-batches",
    "one-way",
    "flapping",
    "gossip-cut",
    "gossip-bridge",
    "gossip-line",
    "gossip-one-sided",
    "gossip-lossy",
    "gossip-unneeded",
    "gossip-generic",
    "partition",
    "partition-views",
    "hidden-qc",
    "hidden-end",
    "lost-attestation",
    "crash-random",
    "crash-everywhere",
    "all-crash",
    "lost-record",
    "lost-record-all-crash",
    "lost-everything-reconfigure",
    "power-cut",
    "power-cut-unwritten",
    "kill-then-cut",
    "old-backup",
    "twin",
    "lost-payload",
    "lost-state",
    "pruned-straggler",
    "pruned-restarts",
    "pruned-reconfigure",
    "pruned-old-backup",
    "pruned-during-join",
    "storage-error",
    "slow-disk",
    "disk-low",
    "disk-full",
    "slow-executor",
    "slow-state-writes",
    "slow-straggler",
    "drift",
    "clocks-leap",
    "clocks-leap-restart",
    "batches-expire",
    "reconfigure",
    "reconfigure-silent",
    "split-result",
    "bad-build-one",
    "bad-build-two",
    "bad-build-three",
    "upgrade-rolling",
    "upgrade-boundary",
    "upgrade-liar",
    "upgrade-forced",
    "upgrade-absent",
    "upgrade-join",
    "single-events",
    "idle-and-wake",
    "idle-items-wait",
    "due-times",
    "due-slow-executor",
    "agents",
    "bundles",
    "full-cores",
    "byz-recovery-abuser",
    "byz-attestation-liar",
    "byz-batch-refiller",
    "byz-batch-withholder",
    "byz-bundle-forger",
    "byz-leader-pusher",
    "byz-claim-liar",
    "byz-clock-cheat",
    "byz-clock-stall",
    "byz-equivocating-proposer",
    "byz-equivocating-voter",
    "byz-equivocators",
    "byz-foreign-parent",
    "byz-forger",
    "byz-last-moment",
    "byz-lying-sync",
    "byz-selective",
    "byz-silent",
    "byz-silent-crash",
    "byz-snapshot-liar",
    "byz-spammer",
    "byz-clock-cheat-cut",
    "byz-selective-cut",
    "byz-split-brain",
    "byz-split-two",
    "byz-split-three",
    "byz-stale-qc",
    "byz-tail-forker",
    "byz-two-claim-liars",
    "byz-two-selective",
    "byz-two-stale",
    "byz-disk-filler",
    "byz-stuffer",
    "byz-stuffer-epochs",
    "byz-number-jumper",
    "flood",
    "byz-view-jumper",
    "twins-all",
    "twins-drawn",
    "twins-two",
    "generic",
    "generic-epochs",
);

/// All plans.
pub fn all() -> Result<Vec<Plan>, String> {
    TEXTS.iter().map(|(name, text)| parse(name, text)).collect()
}

/// Returns the built-in plan `name`, or else reads `name` as a file path.
pub fn named(name: &str) -> Result<Plan, String> {
    if let Some((name, text)) = TEXTS.iter().find(|(known, _)| *known == name) {
        return parse(name, text);
    }
    let text = std::fs::read_to_string(name).map_err(|error| format!("plan {name}: {error}"))?;
    parse(name, &text)
}

fn parse(name: &str, text: &str) -> Result<Plan, String> {
    Plan::parse(text).map_err(|error| format!("plan {name}: {error}"))
}
