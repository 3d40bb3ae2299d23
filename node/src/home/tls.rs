//! The certificates of a home: what its API shows, and whom it lets in.

use cybermesh_proto::Code;

use super::Home;
use crate::api::{ApiSettings, Certificate, TlsSettings};
use crate::setup::SetupError;

impl Home {
    /// The files that the settings name; none where the API is open to its own machine alone.
    pub fn tls(&self) -> Result<Option<TlsSettings>, SetupError> {
        let api = &self.config.api;
        match (&api.tls_certificate, &api.tls_key, &api.client_ca) {
            (Some(certificate), Some(key), Some(client_ca)) => Ok(Some(TlsSettings {
                certificate: self.folder.join(certificate),
                key: self.folder.join(key),
                authority: self.folder.join(client_ca),
            })),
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

    /// The certificate that clients see, if the files can be used.
    pub(crate) fn certificate(&self) -> Result<Option<Certificate>, SetupError> {
        let refused = |refusal| SetupError { what: "the API cannot use its certificate".into(), refusal };
        self.tls()?.as_ref().map(TlsSettings::check).transpose().map_err(refused)
    }
}
