//! The options that choose the sources of `cybermesh gateway` and of `cybermesh gateway check`.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use cybermesh_gateway::{CONFIG_REMEDY, Settings, ShortOptions};
use cybermesh_service::{Exit, Failure, files};
use ipnet::IpNet;

/// The configuration file has at most 1 MiB, enough for thousands of templates.
const CONFIG_BYTES_MAX: usize = 1024 * 1024;

/// A configuration file, or the logs of detectors that have a preset.
#[derive(Args)]
#[command(group(ArgGroup::new("source_options").required(true).multiple(true)))]
#[command(group(ArgGroup::new("presets").multiple(true).conflicts_with("config")))]
pub(crate) struct SourceArgs {
    /// Configuration file with the sources and their mappings to events.
    #[arg(long, value_name = "FILE", group = "source_options")]
    pub(crate) config: Option<PathBuf>,
    /// Read the alerts in Suricata's eve.json.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    suricata: Option<String>,
    /// Read Zeek's notice.log, in JSON.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    zeek: Option<String>,
    /// Read Wazuh's alerts.json.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    wazuh: Option<String>,
    /// Read Falco's JSON output.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    falco: Option<String>,
    /// Read the failed logins in a text log such as auth.log, or with `journal` in the journal.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    sshd: Option<String>,
    /// Read the failures and bans in fail2ban.log.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    fail2ban: Option<String>,
    /// Read OCSF findings, one on each line.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    ocsf: Option<String>,
    /// Listen on this address for CrowdSec, which logs in as a watcher.
    #[arg(long, value_name = "IP:PORT", groups = ["source_options", "presets"])]
    crowdsec: Option<String>,
    /// One of your own networks, such as 192.168.0.0/16 (repeatable). Presets never blame an address in it.
    #[arg(long, value_name = "PREFIX", group = "presets")]
    home_network: Vec<IpNet>,
    /// Zone of the times that name none, such as Europe/Berlin or +01:00. The default is this machine's zone.
    #[arg(long, value_name = "ZONE", group = "presets")]
    time_zone: Option<String>,
    /// Encrypt each payload for this reader. While the reader has no key, the sources wait.
    #[arg(long, value_name = "READER", group = "presets")]
    encrypt_for: Option<String>,
    /// Replace the user names of sshd, Wazuh and Falco with pseudonyms, so that `person erase` can erase a person.
    #[arg(long, group = "presets", requires = "encrypt_for")]
    pseudonyms: bool,
}

impl SourceArgs {
    /// Returns the settings. A configuration file names its own network and tenant.
    pub(crate) fn settings(&self, network: &str, tenant: &str) -> Result<Settings, Failure> {
        if let Some(file) = &self.config {
            return read_config(file);
        }
        let options = [
            ("suricata", &self.suricata),
            ("zeek", &self.zeek),
            ("wazuh", &self.wazuh),
            ("falco", &self.falco),
            ("sshd", &self.sshd),
            ("fail2ban", &self.fail2ban),
            ("crowdsec", &self.crowdsec),
            ("ocsf", &self.ocsf),
        ];
        let sources: Vec<_> =
            options.iter().filter_map(|(preset, place)| Some((*preset, place.as_deref()?))).collect();
        let options = ShortOptions {
            home_networks: &self.home_network,
            time_zone: self.time_zone.as_deref(),
            encrypt_for: self.encrypt_for.as_deref(),
            pseudonyms: self.pseudonyms,
        };
        Settings::from_presets(network, tenant, &options, &sources).map_err(|refusal| {
            Failure::usage(refusal.note, "correct the option; see `cybermesh gateway --help`")
        })
    }
}

pub(crate) fn read_config(file: &Path) -> Result<Settings, Failure> {
    let text = files::read(file, CONFIG_BYTES_MAX)?;
    let refused = |refusal| Failure::refused(format!("{} is invalid", file.display()), refusal);
    let settings = Settings::parse(&String::from_utf8_lossy(&text));
    settings
        .map_err(refused)
        .map_err(|failure| Failure { exit: Exit::Usage, ..failure.with_remedy(CONFIG_REMEDY) })
}
