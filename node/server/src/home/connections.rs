//! Derives the connection settings of a home: for the peer network, for the TLS of the API, and for Kafka.

use cybermesh_ingest::kafka::Connection;
use cybermesh_net::{Member, PeerAddress, Settings};
use cybermesh_proto::Code;
use cybermesh_proto::genesis::Bus;
use cybermesh_proto::wire::Fixed;
use cybermesh_service::SetupError;
use cybermesh_service::listen::ApiSettings;
use cybermesh_service::tls::{Certificate, PqcMode, TlsSettings};

use super::Home;
use super::layout::ADDRESSES;
use super::open::first_line;
use crate::config::Pairs;

impl Home {
    /// The validators of the genesis.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.genesis.genesis().validators.iter().map(Member::from).collect()
    }

    /// Returns the settings of the peer network.
    pub fn network_settings(&self) -> Result<Settings, SetupError> {
        let network = &self.config.network;
        let seed = self.keys.network_seed().ok_or_else(|| {
            let note = "create validator keys with `cybermesh init`";
            SetupError::new(Code::ConfigHome, "the key file has no network key", note)
        })?;
        Ok(Settings {
            chain: self.genesis.chain(),
            listen: vec![network.listen],
            network_key: seed,
            signer: self.keys.clone(),
            known: self.peers()?.into_iter().map(|(key, address)| PeerAddress { key, address }).collect(),
            advertise: network.advertise,
            address_file: Some(self.folder.join(ADDRESSES)),
            announce_loopback: false,
            observers: network.observers.iter().map(|key| Fixed(key.0)).collect(),
            allowed_ips: network.allowed_ips.clone(),
            require_post_quantum: network.require_post_quantum,
        })
    }
}

impl Home {
    /// Returns the configured TLS files of the API, or `None` if the API runs without TLS.
    pub fn tls(&self) -> Result<Option<TlsSettings>, SetupError> {
        let api = &self.config.api;
        match (&api.tls_certificate, &api.tls_key, &api.client_ca) {
            (Some(certificate), Some(key), Some(client_ca)) => Ok(Some(TlsSettings {
                certificate: self.folder.join(certificate),
                key: self.folder.join(key),
                authority: self.folder.join(client_ca),
            })),
            (None, None, None) if self.config.pqc.enabled == PqcMode::Require => {
                let note =
                    "set api.tls_certificate, api.tls_key and api.client_ca, or set pqc.enabled to true";
                Err(SetupError::new(
                    Code::ConfigUnsafe,
                    "pqc.enabled is `require`, but the API has no TLS",
                    note,
                ))
            }
            (None, None, None) => Ok(None),
            _ => {
                let note = "set api.tls_certificate, api.tls_key and api.client_ca, or none of them";
                Err(SetupError::new(Code::ConfigField, "TLS of the API is half configured", note))
            }
        }
    }

    /// Checks the addresses of gRPC and HTTP as their listeners will, without binding them.
    pub(super) fn check_listeners(&self) -> Result<(), SetupError> {
        for (setting, listen) in
            [("api.listen", self.config.api.listen), ("http.listen", self.config.http.listen)]
        {
            let checked = ApiSettings { listen, tls: self.tls()? }.check(setting);
            checked.map_err(|refusal| SetupError { what: format!("{setting} is unsafe"), refusal })?;
        }
        Ok(())
    }

    /// Validates the TLS files and returns the certificate of the API.
    pub(crate) fn certificate(&self) -> Result<Option<Certificate>, SetupError> {
        let refused = |refusal| SetupError { what: "the API cannot use its certificate".into(), refusal };
        self.tls()?.as_ref().map(TlsSettings::check).transpose().map_err(refused)
    }
}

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
    /// Returns the Kafka connection settings, or `None` on a chain without a bus.
    pub fn brokers(&self) -> Result<Option<Connection>, SetupError> {
        let kafka = &self.config.kafka;
        if self.genesis.genesis().bus == Bus::None {
            return Ok(None);
        }
        if kafka.brokers.is_empty() {
            let note = "this chain uses Apache Kafka as its bus; set the addresses of the brokers";
            return Err(SetupError::new(Code::ConfigField, "kafka.brokers is missing", note));
        }
        let mut more = kafka.client.0.clone();
        if let Some(secret) = SECRETS.iter().find(|one| more.contains_key(**one)) {
            let note = "put the secret in a file, and set kafka.password_file, kafka.key_password_file or kafka.secret_files";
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
