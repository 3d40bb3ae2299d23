//! Verifies JWTs. The settings fix issuers, audience and algorithms, so a token chooses none of
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::access::{is_principal, is_short_name};
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::time::now_ms;
use jsonwebtoken::dangerous::{insecure_decode, insecure_decode_claims};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, AlgorithmFamily, Validation, decode};
use serde::Deserialize;
use serde_json::Value;

use super::AccessSettings;
use super::issuer::Issuer;
use super::table::{Credential, Identity};

/// A token names at most 256 groups, because each request looks all of them up.
const GROUPS_MAX: usize = 256;
/// The header of a token has at most 4 KiB, which fits a certificate. The library builds all its
/// members before it checks the signature.
const HEADER_BYTES_MAX: usize = 4096;
/// The issuer's clock may be 60 s ahead of the node's. The end of a token has no such tolerance.
const CLOCK_AHEAD_S: u64 = 60;

/// The configured issuers, by URL, each with its name.
pub(super) struct Tokens(BTreeMap<String, (String, Arc<Issuer>)>);

#[derive(Deserialize)]
struct Claims {
    sub: String,
    /// A revocation refuses the tokens that were issued before it, so this claim is required.
    iat: u64,
    exp: u64,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

impl Tokens {
    pub(super) fn new(settings: &AccessSettings) -> Result<Self, Refusal> {
        if settings
            .algorithms
            .iter()
            .any(|algorithm| algorithm.family() == AlgorithmFamily::Hmac)
        {
            let note =
                "access.algorithms: with HMAC, everybody who can check a token could also sign one";
            return Err(Refusal::new(Code::ConfigUnsafe, note));
        }

        let mut issuers = BTreeMap::new();
        for (name, url) in &settings.issuers {
            let issuer = Arc::new(Issuer::new(url, &settings.issuer_ca)?);
            if !is_short_name(name)
                || issuers
                    .insert(url.clone(), (name.clone(), issuer))
                    .is_some()
            {
                let note = format!(
                    "access.issuers: {name} needs a URL of its own, and a name of letters and digits"
                );
                return Err(Refusal::new(Code::ConfigField, note));
            }
        }
        Ok(Self(issuers))
    }

    /// Returns the principal that an unverified token names.
    pub(super) fn claimed_user(&self, token: &str) -> Option<String> {
        #[derive(Deserialize)]
        struct Claimed {
            iss: String,
            sub: String,
        }
        let Claimed { iss, sub } = insecure_decode_claims(token).ok()?;
        let (issuer, _) = self.0.get(&iss)?;
        Some(format!("user:{issuer}/{sub}"))
    }

    /// Returns the identity of a valid token.
    pub(super) async fn verify(
        &self,
        token: &str,
        settings: &AccessSettings,
    ) -> Result<Identity, Refusal> {
        let (url, algorithm, kid) = select_key(token)?;
        let (name, issuer) = self
            .0
            .get(&url)
            .ok_or_else(|| invalid("its issuer is unknown"))?;
        if !settings.algorithms.contains(&algorithm) {
            return Err(invalid("its algorithm is not accepted"));
        }

        let key = issuer.key(&kid).await?;
        let mut validation = Validation::new(algorithm);
        validation.set_required_spec_claims(&["exp", "aud"]);
        validation.set_audience(&[&settings.audience]);
        validation.validate_nbf = true;
        validation.leeway = CLOCK_AHEAD_S;
        let verified =
            decode::<Claims>(token, &key, &validation).map_err(|error| refusal(&error))?;
        identity(name, &verified.claims, &settings.groups_claim)
    }
}

/// Returns issuer, algorithm and key id of an unverified token. The rest is dropped here, because
/// parsed JSON can take a hundred times its size, and the request may have to wait for the issuer.
fn select_key(token: &str) -> Result<(String, Algorithm, String), Refusal> {
    #[derive(Deserialize)]
    struct TokenOrigin {
        iss: String,
    }
    // The library takes all that precedes the last two parts as the header.
    let header = token.rsplitn(3, '.').nth(2).unwrap_or_default();
    if header.len() > HEADER_BYTES_MAX {
        return Err(invalid("its header is too long"));
    }
    let claimed = insecure_decode::<TokenOrigin>(token).map_err(|error| refusal(&error))?;
    let kid = claimed
        .header
        .kid
        .ok_or_else(|| invalid("its header has no `kid`"))?;
    Ok((claimed.claims.iss, claimed.header.alg, kid))
}

fn identity(issuer: &str, claims: &Claims, groups_claim: &str) -> Result<Identity, Refusal> {
    let principal = format!("user:{issuer}/{}", claims.sub);
    // No transaction could revoke such a user.
    if !is_principal(&principal) {
        return Err(invalid("its subject is too long, or not printable ASCII"));
    }
    if claims.iat > now_ms() / 1000 + CLOCK_AHEAD_S {
        return Err(invalid("it is dated ahead"));
    }

    let names = match claims.others.get(groups_claim) {
        Some(Value::Array(names)) if names.len() > GROUPS_MAX => {
            return Err(invalid("it names too many groups"));
        }
        Some(Value::Array(names)) => names.as_slice(),
        Some(name) => std::slice::from_ref(name),
        None => &[],
    };
    // Keycloak writes the path of a group with a leading slash.
    let group = |name: &str| format!("group:{issuer}/{}", name.strip_prefix('/').unwrap_or(name));
    let groups = names
        .iter()
        .filter_map(Value::as_str)
        .map(group)
        .filter(|name| is_principal(name))
        .collect();

    let [at_ms, expires_ms] = [claims.iat, claims.exp].map(|seconds| seconds.saturating_mul(1000));
    Ok(Identity {
        principal,
        groups,
        credential: Credential::Issued { at_ms, expires_ms },
    })
}

fn invalid(reason: &str) -> Refusal {
    Refusal::new(
        Code::AuthnDenyToken,
        format!("the token is refused, because {reason}"),
    )
}

/// The text of the library's error may quote the token, so the refusal names only the kind of
/// error.
fn refusal(error: &Error) -> Refusal {
    match error.kind() {
        ErrorKind::ExpiredSignature => {
            Refusal::new(Code::AuthnDenyExpired, "the token has expired")
        }
        ErrorKind::InvalidAudience => invalid("it is for another audience"),
        ErrorKind::InvalidSignature => invalid("its signature is wrong"),
        ErrorKind::ImmatureSignature => invalid("it is not valid yet"),
        _ => invalid("it is neither an API key nor a signed JWT with iss, sub, aud, iat and exp"),
    }
}
