//! The options that choose the sources of `cybermesh gateway` and of `cybermesh gateway check`.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use cybermesh_gateway::{Settings, ShortOptions, read_config};
use cybermesh_producer::LingerMs;
use cybermesh_service::Failure;
use ipnet::IpNet;

/// A configuration file, or the logs of detectors that have a preset.
#[derive(Args)]
#[command(group(ArgGroup::new("source_options").required(true).multiple(true)))]
#[command(group(ArgGroup::new("presets").multiple(true).conflicts_with("config")))]
pub(super) struct SourceArgs {
    /// Config file that defines the sources and their mappings.
    #[arg(long, value_name = "FILE", group = "source_options")]
    pub(super) config: Option<PathBuf>,
    /// Read alerts from Suricata's eve.json.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    suricata: Vec<String>,
    /// Read Zeek's notice.log (JSON format).
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    zeek: Vec<String>,
    /// Read Wazuh's alerts.json.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    wazuh: Vec<String>,
    /// Read Falco's JSON output.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"], hide_short_help = true)]
    falco: Vec<String>,
    /// Read failed logins from auth.log or the `journal`.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    sshd: Vec<String>,
    /// Read failures and bans from fail2ban.log.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"])]
    fail2ban: Vec<String>,
    /// Count failures and bans from this jail (repeatable).
    ///
    /// All other jails are ignored. Only trust a jail if a client can't trick it into banning
    /// another address. See docs/reference/presets.md.
    #[arg(
        long,
        value_name = "NAME",
        group = "presets",
        requires = "fail2ban",
        value_delimiter = ','
    )]
    trust_jail: Vec<String>,
    /// Read OCSF findings, one per line.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"], hide_short_help = true)]
    ocsf: Vec<String>,
    /// Read CrowdSec alerts in the format of `cscli alerts list -o json`.
    ///
    /// For a running CrowdSec instance, use an HTTP source instead. See
    /// docs/guides/web-and-mail.md.
    #[arg(long, value_name = "FILE", groups = ["source_options", "presets"], hide_short_help = true)]
    crowdsec: Vec<String>,
    /// Your own network, never treated as an attacker (repeatable).
    ///
    /// Applies to the presets. Accepts a prefix such as 192.168.0.0/16.
    #[arg(long, value_name = "PREFIX", group = "presets")]
    home_network: Vec<IpNet>,
    /// Look up countries and networks in this MMDB file (repeatable).
    ///
    /// Adds the labels geo_country, geo_asn and geo_org to events. An updated file takes effect
    /// after a restart.
    #[arg(long, value_name = "FILE", group = "presets", hide_short_help = true)]
    geo: Vec<PathBuf>,
    /// Time zone for timestamps that lack one, such as Europe/Berlin or +01:00. Defaults to the
    /// local time zone.
    #[arg(long, value_name = "ZONE", group = "presets", hide_short_help = true)]
    pub(super) time_zone: Option<String>,
    /// Encrypt each payload for this reader. Sources pause while the reader has no key.
    #[arg(long, value_name = "READER", group = "presets", hide_short_help = true)]
    encrypt_for: Option<String>,
    /// Pseudonymize usernames from sshd, Wazuh and Falco, so that `gateway erase` can erase a data
    /// subject.
    #[arg(
        long,
        group = "presets",
        requires = "encrypt_for",
        hide_short_help = true
    )]
    pseudonyms: bool,
    /// Minimum interval between a log's bundles, in milliseconds.
    ///
    /// Full bundles are sent immediately, and critical events wait at most 100 ms. Defaults to 250.
    #[arg(long, value_name = "MS", group = "presets", hide_short_help = true)]
    linger_ms: Option<LingerMs>,
}

impl SourceArgs {
    /// Returns the values of each preset's option.
    pub(super) fn presets(&self) -> [(&'static str, &[String]); 8] {
        [
            ("suricata", &self.suricata),
            ("zeek", &self.zeek),
            ("wazuh", &self.wazuh),
            ("falco", &self.falco),
            ("sshd", &self.sshd),
            ("fail2ban", &self.fail2ban),
            ("crowdsec", &self.crowdsec),
            ("ocsf", &self.ocsf),
        ]
    }

    /// Refuses a second value of a preset's option, which only `gateway check` can read.
    pub(super) fn refuse_repeats(&self) -> Result<(), Failure> {
        match self
            .presets()
            .into_iter()
            .find(|(_, places)| places.len() > 1)
        {
            Some((preset, _)) => Err(Failure::usage(
                format!("--{preset} is given twice, but a running gateway takes it once"),
                "name only the present log, or list several sources in the file of --config",
            )),
            None => Ok(()),
        }
    }

    /// Returns the settings, with a source for the first value of each option. A configuration file
    /// names its own network and tenant.
    pub(super) fn settings(&self, network: &str, tenant: &str) -> Result<Settings, Failure> {
        if let Some(file) = &self.config {
            return read_config(file);
        }

        let presets = self.presets().into_iter();
        let sources: Vec<_> = presets
            .filter_map(|(preset, places)| Some((preset, places.first()?.as_str())))
            .collect();
        let options = ShortOptions {
            home_networks: &self.home_network,
            time_zone: self.time_zone.as_deref(),
            geo: &self.geo,
            trust_jails: &self.trust_jail,
            encrypt_for: self.encrypt_for.as_deref(),
            pseudonyms: self.pseudonyms,
            linger_ms: self.linger_ms.unwrap_or_default(),
        };
        Settings::from_presets(network, tenant, &options, &sources).map_err(|refusal| {
            Failure::usage(
                refusal.note,
                "correct the option; see `cybermesh gateway --help`",
            )
        })
    }
}
