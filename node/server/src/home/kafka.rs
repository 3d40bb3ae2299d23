//! Derives the settings of a node's child bridge: its brokers and secrets, and the limits of its confinement.
//!
//! The child never gets a file or folder that contains a key or a store of the node.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use cybermesh_api::pb;
use cybermesh_keys::Signer as _;
use cybermesh_proto::Code;
use cybermesh_proto::access::is_principal;
use cybermesh_service::SetupError;

use super::Home;
use super::layout::Data;
use super::open::first_line;
use crate::config::Pairs;

/// The paths that the resolver and OpenSSL read: their modules, their settings, and the system's CA certificates.
const SYSTEM_PATHS: [&str; 18] = [
    "/lib",
    "/lib64",
    "/usr/lib",
    "/usr/lib64",
    "/etc/gai.conf",
    "/etc/host.conf",
    "/etc/hosts",
    "/etc/nsswitch.conf",
    "/etc/resolv.conf",
    "/etc/crypto-policies",
    "/etc/pki/ca-trust",
    "/etc/pki/tls/certs",
    "/etc/pki/tls/openssl.cnf",
    "/etc/ssl/certs",
    "/etc/ssl/openssl.cnf",
    "/usr/local/share/ca-certificates",
    "/usr/share/ca-certificates",
    "/usr/share/crypto-policies",
];
/// Clouds hand out the credentials of a machine on this port.
const METADATA_PORT: u16 = 80;

/// The librdkafka properties that contain a secret. The list has all sensitive properties except paths, the
/// user name and public certificates.
const SECRETS: [&str; 10] = [
    "sasl.oauthbearer.assertion.private.key.passphrase",
    "sasl.oauthbearer.assertion.private.key.pem",
    "sasl.oauthbearer.client.credentials.client.secret",
    "sasl.oauthbearer.client.secret",
    "sasl.oauthbearer.config",
    "sasl.password",
    "ssl.key.password",
    "ssl.key.pem",
    "ssl.keystore.password",
    "ssl_key",
];

/// The librdkafka properties whose values may be printed.
const PRINTABLE: [&str; 9] = [
    "client.rack",
    "enable.ssl.certificate.verification",
    "sasl.mechanism",
    "sasl.mechanisms",
    "sasl.oauthbearer.method",
    "security.protocol",
    "ssl.ca.location",
    "ssl.certificate.location",
    "ssl.endpoint.identification.algorithm",
];

/// Returns `kafka.client` as it may be printed. Other settings are only counted: a comma in a secret turns the rest of it into a name.
pub fn redacted(client: &Pairs) -> String {
    let printable = client.0.iter().filter(|(name, _)| PRINTABLE.contains(&name.as_str()));
    let mut parts: Vec<_> = printable.map(|(name, value)| format!("{name}={value}")).collect();
    let hidden = client.0.len() - parts.len();
    if hidden > 0 {
        parts.push(format!("<{hidden} hidden>"));
    }
    parts.join(",")
}

impl Home {
    /// Returns the settings of the node's child bridge, or `None` if the node runs no child.
    pub fn child_settings(&self) -> Result<Option<pb::ChildSettings>, SetupError> {
        let kafka = &self.config.kafka;
        if kafka.brokers.is_empty() {
            if let Some(name) = kafka.bridge_apart.as_ref().filter(|name| !is_principal(name))
                && name != crate::access::LOCAL
            {
                let note = format!("name the bridge's principal with its kind, such as cert:{name}");
                return Err(SetupError::new(
                    Code::ConfigField,
                    "kafka.bridge_apart names no principal",
                    note,
                ));
            }
            return Ok(None);
        }
        if kafka.bridge_apart.is_some() {
            let note =
                "a node has one bridge; give the brokers to `cybermesh bridge`, or unset kafka.bridge_apart";
            return Err(SetupError::new(
                Code::ConfigField,
                "kafka.brokers contradicts kafka.bridge_apart",
                note,
            ));
        }
        let brokers: Vec<_> = kafka.brokers.iter().map(|broker| broker.0.as_str()).collect();
        Ok(Some(pb::ChildSettings {
            brokers: brokers.join(","),
            properties: self.kafka_properties()?.into_iter().collect(),
            embedded: false,
            readable: self.readable_paths()?,
            closed_ports: self.closed_ports()?,
            memory_bytes: kafka.memory_mib.get() << 20,
            allow_unconfined: kafka.allow_unconfined,
        }))
    }

    fn kafka_properties(&self) -> Result<BTreeMap<String, String>, SetupError> {
        let kafka = &self.config.kafka;
        let mut properties = kafka.client.0.clone();
        if let Some(secret) = SECRETS.iter().find(|name| properties.contains_key(**name)) {
            let note = "put the secret in a file, and set kafka.password_file, kafka.key_password_file or kafka.secret_files";
            return Err(SetupError::new(Code::ConfigUnsafe, format!("kafka.client has {secret}"), note));
        }
        let read = |name: &str, file: &Path| {
            let file = self.folder.join(file);
            self.check_shareable(name, &file)?;
            first_line(&file)
        };
        let files = [("sasl.password", &kafka.password_file), ("ssl.key.password", &kafka.key_password_file)];
        for (name, file) in files {
            if let Some(file) = file {
                properties.insert(name.to_owned(), read(name, file)?);
            }
        }
        for (name, file) in &kafka.secret_files.0 {
            properties.insert(name.clone(), read(name, file.as_ref())?);
        }
        Ok(properties)
    }

    fn readable_paths(&self) -> Result<Vec<String>, SetupError> {
        let system = SYSTEM_PATHS.into_iter().filter(|path| !self.exposes_secrets(path.as_ref()));
        let mut paths: Vec<_> = system.map(str::to_owned).collect();
        for (name, path) in &self.config.kafka.client.0 {
            if name.ends_with(".location") || name.ends_with(".file") {
                self.check_shareable(name, path.as_ref())?;
                check_exists(name, path)?;
                paths.push(path.clone());
            }
        }
        Ok(paths)
    }

    fn check_shareable(&self, property: &str, path: &Path) -> Result<(), SetupError> {
        if !self.exposes_secrets(path) {
            return Ok(());
        }
        let what =
            format!("the Kafka property {property} would give the bridge a key or a store of the node");
        let note = "a broker can take over the bridge; give it files and folders of its own";
        Err(SetupError::new(Code::ConfigUnsafe, what, note))
    }

    /// Returns whether `path` is or contains a key, a passphrase, a PIN or the stores, or lies among the stores.
    fn exposes_secrets(&self, path: &Path) -> bool {
        let config = &self.config;
        let data = Data::of(&self.folder).folder;
        let pin = self.keys.token_uri().and_then(pin_file);
        let keys = [
            Some(&config.keys.file),
            config.keys.passphrase_file.as_ref(),
            config.api.tls_key.as_ref(),
            pin.as_ref(),
        ];
        contains(path, &data)
            || contains(&data, path)
            || keys.into_iter().flatten().any(|key| contains(path, &self.folder.join(key)))
    }

    /// Landlock tells ports apart, but no addresses, so the node's ports are closed on every host.
    fn closed_ports(&self) -> Result<Vec<u32>, SetupError> {
        let config = &self.config;
        let own = [config.network.listen, config.api.listen, config.http.listen, config.admin.listen];
        let ports = [own.map(|address| address.port()).as_slice(), &[METADATA_PORT]].concat();
        for port in &ports {
            if config.kafka.brokers.iter().any(|broker| broker.0.ends_with(&format!(":{port}"))) {
                let note = "the bridge may use neither port 80 nor a port number of the node; change the port, or run the bridge apart";
                return Err(SetupError::new(
                    Code::ConfigField,
                    format!("kafka.brokers has port {port}"),
                    note,
                ));
            }
        }
        Ok(ports.into_iter().map(u32::from).collect())
    }
}

/// Returns the `pin-source` of a token's URI.
fn pin_file(uri: &str) -> Option<PathBuf> {
    let source = uri.split_once('?')?.1.rsplit('&').find_map(|part| part.strip_prefix("pin-source="))?;
    let mut parts = source.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.extend(hex::decode(digits).ok()?.into_iter().chain(rest.bytes()));
    }
    Some(String::from_utf8_lossy(&bytes).trim_start_matches("file:").into())
}

/// Returns the device and the inode of a path, which all links to a file share.
pub(crate) fn inode(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Returns whether `inner` is the same file as `outer`, or lies below it.
fn contains(outer: &Path, inner: &Path) -> bool {
    let (Some(outer), Ok(inner)) = (inode(outer), inner.canonicalize()) else { return false };
    inner.ancestors().any(|above| inode(above) == Some(outer))
}

/// The Kafka client reports a missing file with an error number of OpenSSL. The word `probe` makes it search the system.
fn check_exists(property: &str, path: &str) -> Result<(), SetupError> {
    if path == "probe" || Path::new(path).exists() {
        return Ok(());
    }
    let tried = std::path::absolute(path).unwrap_or_else(|_| path.into());
    let what = format!("the Kafka property {property} names {}, which does not exist", tried.display());
    Err(SetupError::new(
        Code::ConfigField,
        what,
        "a relative path in kafka.client starts at the working directory",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_file_is_the_decoded_source_of_the_uri() {
        assert_eq!(pin_file("pkcs11:id=%01?pin-source=file:/b%20c&module-path=/a.so"), Some("/b c".into()));
        assert_eq!(pin_file("pkcs11:id=%01?module-path=/a.so"), None);
    }
}
