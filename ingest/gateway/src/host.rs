//! Runs the gateway of an enrolled host, from the directory that `cybermesh-agent enrol` wrote.

use std::net::SocketAddr;
use std::path::Path;

use cybermesh_producer::KeySigner;
use cybermesh_producer::host::HostKey;
use cybermesh_proto::scope::tenant_of;
use cybermesh_service::{Failure, files};

use crate::settings::SSHD_MATCHES;
use crate::{PRESETS, Start, read_config, serve};

/// The presets that a host can start with, and the usual place of each log.
pub const HOST_LOGS: [(&str, &str); 5] = [
    ("sshd", "/var/log/auth.log"),
    ("fail2ban", "/var/log/fail2ban.log"),
    ("suricata", "/var/log/suricata/eve.json"),
    ("wazuh", "/var/ossec/logs/alerts/alerts.json"),
    ("zeek", "/opt/zeek/logs/current/notice.log"),
];
const SETTINGS_FILE: &str = "gateway.toml";

/// Runs the sources of `gateway.toml` in `home`. The first start writes that file.
pub fn serve_host(home: &Path, metrics: Option<SocketAddr>) -> Result<(), Failure> {
    let key_file = home.join(HostKey::FILE);
    let key = HostKey::read(&key_file)?;
    let settings_file = home.join(SETTINGS_FILE);
    if !settings_file.exists() {
        let has_journal = Path::new("/run/systemd/journal").is_dir();
        files::replace(&settings_file, first_settings(&key, has_journal).as_bytes())?;
    }
    let remedy = "correct the file, or delete it to get the first settings again";
    let settings = read_config(&settings_file).map_err(|failure| failure.with_remedy(remedy))?;
    if !settings.sources.is_empty() || settings.presets.iter().any(|(_, key)| key.is_some()) {
        return Err(Failure::usage(
            format!(
                "a source in {} has a `topic` or a `key`",
                settings_file.display()
            ),
            "a host reports only from its own logs, with its host key; run `cybermesh gateway` for others",
        ));
    }
    settings.pqc.install()?;

    let open_key = |_: &Path| {
        Ok(KeySigner {
            keys: key.keys()?,
            cluster: key.cluster()?,
            readers: Vec::new(),
        })
    };
    let start = Start {
        directory: home,
        key_file: &key_file,
        open_key: &open_key,
        first_seq: None,
        metrics,
    };
    serve(&settings, None, &start)
}

/// Returns the settings with a source for each preset among the key's groups.
fn first_settings(key: &HostKey, has_journal: bool) -> String {
    let mut text = format!(
        "# The logs of this host. Edit the file, and restart the gateway.\n\
         network = {:?}\n\
         tenant = {:?}\n\
         # Your own public addresses, such as [\"198.51.100.0/24\"]. They are never blocked.\n\
         home_networks = []\n\
         # Each bundle has a signature of 2.5 KB, and a host may send 1 MiB a minute.\n\
         linger_ms = 1000\n",
        key.network,
        tenant_of(&key.path),
    );
    for preset in PRESETS
        .iter()
        .filter(|preset| key.detect.iter().any(|group| group == preset.name))
    {
        let Some((name, file)) = HOST_LOGS.iter().find(|(name, _)| *name == preset.name) else {
            continue;
        };
        let place = match *name {
            // Any local user can write a line of auth.log, but the journal knows who did.
            "sshd" if has_journal => format!("journal = {SSHD_MATCHES:?}"),
            "fail2ban" => format!("file = {file:?}\n# Only these jails count.\ntrust_jails = []"),
            _ => format!("file = {file:?}"),
        };
        let number = preset.number;
        text.extend([format!(
            "\n[[source]]\npreset = {name:?}\nnumber = {number}\n{place}\n"
        )]);
    }
    text
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::{ChainId, Digest};

    use super::*;
    use crate::Settings;

    #[test]
    fn first_settings_have_a_source_for_each_preset_and_none_for_another_group() {
        let key = HostKey {
            path: "acme/edge/a".into(),
            detect: ["daily", "fail2ban", "sshd"].map(String::from).into(),
            genesis: ChainId(Digest::ZERO),
            network: "dev".into(),
            nodes: Vec::new(),
            authority: None,
            secret: String::new(),
        };
        for has_journal in [false, true] {
            let text = first_settings(&key, has_journal);
            assert_eq!(text.contains("/var/log/auth.log"), !has_journal, "{text}");
            let settings = Settings::parse(&text).unwrap();
            let presets: Vec<_> = settings
                .presets
                .iter()
                .filter_map(|(name, _)| name.as_deref())
                .collect();
            assert_eq!(
                (settings.tenant.as_str(), presets),
                ("acme", vec!["fail2ban", "sshd"])
            );
        }
    }
}
