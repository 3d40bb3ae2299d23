//! The way to the brokers, as the settings have it.

use cybermesh_ingest::kafka::Connection;
use cybermesh_proto::Code;
use cybermesh_proto::genesis::Bus;

use super::Home;
use super::open::first_line;
use crate::config::Pairs;
use crate::setup::SetupError;

/// Settings of the client that hold a secret: those that librdkafka marks as sensitive, except paths, the user name and
/// public certificates.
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

/// Settings of the client whose values may be printed.
const HARMLESS: [&str; 9] = [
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
pub(crate) fn redacted(client: &Pairs) -> String {
    let harmless = client.0.iter().filter(|(name, _)| HARMLESS.contains(&name.as_str()));
    let mut parts: Vec<_> = harmless.map(|(name, value)| format!("{name}={value}")).collect();
    let hidden = client.0.len() - parts.len();
    if hidden > 0 {
        parts.push(format!("<{hidden} hidden>"));
    }
    parts.join(",")
}

impl Home {
    /// The way to the brokers; none on a chain without a bus.
    pub fn brokers(&self) -> Result<Option<Connection>, SetupError> {
        let kafka = &self.config.kafka;
        if self.genesis.genesis().bus == Bus::None {
            return Ok(None);
        }
        if kafka.brokers.is_empty() {
            let note = "the genesis names Apache Kafka as the bus of this chain: say where its brokers are";
            return Err(SetupError::new(Code::ConfigField, "kafka.brokers is missing", note));
        }
        let mut more = kafka.client.0.clone();
        if let Some(secret) = SECRETS.iter().find(|one| more.contains_key(**one)) {
            let note = "name its file: kafka.password_file, kafka.key_password_file or kafka.secret_files";
            return Err(SetupError::new(Code::ConfigUnsafe, format!("kafka.client has {secret}"), note));
        }
        let files = [("sasl.password", &kafka.password_file), ("ssl.key.password", &kafka.key_password_file)];
        for (name, file) in files {
            if let Some(file) = file {
                more.insert(name.to_owned(), first_line(&self.folder.join(file))?);
            }
        }
        for (name, file) in &kafka.secret_files.0 {
            more.insert(name.clone(), first_line(&self.folder.join(file))?);
        }
        let brokers: Vec<_> = kafka.brokers.iter().map(|one| one.0.as_str()).collect();
        Ok(Some(Connection { bootstrap: brokers.join(","), properties: more, embedded: false }))
    }
}
