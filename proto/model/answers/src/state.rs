//! The state from which a constructor reads: a node's store, or the rows of a proof.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::keys::Bounds;
use cybermesh_model::rows::{HostRow, Key, KeyRow, Row, Space, Tenant, decode, keys};
use cybermesh_model::subject::Subject;
use cybermesh_model::view::ViewError;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::genesis::{Genesis, Role};
use cybermesh_proto::scope::{is_scope, tenant_of};
use cybermesh_proto::{Code, Kid, Refusal};

use crate::{at, pb};

/// The reason why a question has no answer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The question is invalid or forbidden, or a proof is false.
    #[error("{0}")]
    Refused(#[from] Refusal),
    /// A row cannot be read or decoded.
    #[error(transparent)]
    Store(#[from] ViewError),
}

/// For a client, a proven row that does not decode means that the node is newer.
impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(refusal) => refusal,
            Error::Store(error) => Self::new(Code::WireVersion, error.to_string()),
        }
    }
}

/// The rows of one certified height. Each read of a subtree that the client may not read is
/// refused.
pub trait Rows {
    /// Returns whether the client may read a subtree.
    fn may_read(&mut self, subtree: &[u8]) -> bool;
    /// Returns the value of a key.
    fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;
    /// Returns the first row in a range of one subtree.
    fn first(&mut self, from: &[u8], below: &[u8]) -> Result<Option<(Key, Vec<u8>)>, Error>;
    /// Visits all rows of a subtree, in any order. A store needs one seek for that, and `first`
    /// needs one for each row.
    fn scan(&mut self, subtree: &[u8], visit: Visit<'_>) -> Result<(), Error>;
}

/// A function that receives the key and the value of a row.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), ViewError>;

/// A call of the service `Query` that reads the state at one height.
pub trait Call: prost::Message + Clone + 'static {
    /// The gRPC path of the method.
    const PATH: &'static str;
    /// The answer type.
    type Answer: prost::Name + Default + serde::Serialize;

    /// Returns the requested height, or 0 for the newest.
    fn height(&self) -> u64;
    /// Returns the field that requests a proof.
    fn wants_proof(&mut self) -> &mut bool;
    /// Returns the field for the proof of an answer.
    fn proof(answer: &mut Self::Answer) -> &mut Option<pb::Proof>;
}

macro_rules! call {
    ($name:literal, $request:ident, $answer:ident) => {
        impl Call for pb::$request {
            const PATH: &'static str = concat!("/cybermesh.api.v1.Query/", $name);
            type Answer = pb::$answer;

            fn height(&self) -> u64 {
                self.height
            }

            fn wants_proof(&mut self) -> &mut bool {
                &mut self.proof
            }

            fn proof(answer: &mut Self::Answer) -> &mut Option<pb::Proof> {
                &mut answer.proof
            }
        }
    };
}

call!("GetSubject", GetSubjectRequest, Subject);
call!("GetRow", GetRowRequest, Row);
call!("ListRules", ListRulesRequest, RuleList);
call!("ListPendingRules", ListPendingRulesRequest, PendingRuleList);
call!("ListPolicies", ListPoliciesRequest, PolicyList);
call!("ListAgents", ListAgentsRequest, AgentList);
call!("ListDetectors", ListDetectorsRequest, DetectorList);
call!("ListValidators", ListValidatorsRequest, ValidatorList);

/// The constructor of a call's answer.
pub trait Question: Call {
    /// Builds the answer, without its proof and without the fields that the node reports without a
    /// proof.
    fn answer(&self, state: &mut State<'_>) -> Result<Self::Answer, Error>;

    /// Copies the fields that `as_of.unproven` names from the node's answer.
    fn add_unverified(_answer: &mut Self::Answer, _reported: Self::Answer) {}
}

/// Reads typed rows, and notes what an answer covers.
pub struct State<'a> {
    store: &'a mut dyn Rows,
    /// The decision after which the rows are read.
    pub decision: &'a Decision,
    /// The genesis of the chain.
    pub genesis: &'a Genesis,
    /// The time of the decision.
    pub now_ms: u64,
    /// Whether a list ignores the limits of a page. The proof of one page has all rows of a subtree
    /// anyway.
    pub whole_lists: bool,
    covered: pb::AsOf,
    withheld: BTreeSet<String>,
    owners: BTreeMap<Kid, Option<String>>,
}

impl<'a> State<'a> {
    /// Begins to read the state after a decision.
    pub fn new(store: &'a mut dyn Rows, genesis: &'a Genesis, decision: &'a Decision) -> Self {
        let now_ms = decision.time_us.ms();
        let covered = pb::AsOf {
            height: decision.height.get(),
            time: at(now_ms),
            ..Default::default()
        };
        Self {
            store,
            genesis,
            decision,
            now_ms,
            whole_lists: false,
            covered,
            withheld: BTreeSet::new(),
            owners: BTreeMap::new(),
        }
    }

    /// Describes the height, and the tenants and lists that the reads so far have covered.
    #[must_use]
    pub fn as_of(&self, unproven: &[&str]) -> Option<pb::AsOf> {
        let withheld = self.withheld.iter().cloned().collect();
        Some(pb::AsOf {
            withheld,
            unproven: crate::texts(unproven),
            ..self.covered.clone()
        })
    }

    /// Returns whether the client may read an optional list. A refusal has no proof, so the answer
    /// names it.
    pub fn may_read(&mut self, space: Space, scope: &str) -> bool {
        let subtree = keys::subtree(space, scope);
        let may_read = self.store.may_read(&subtree);
        if !may_read {
            self.withheld.insert(keys::describe_subtree(&subtree));
        }
        may_read
    }

    pub(crate) fn value(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.store.get(key)
    }

    /// Returns a row.
    pub fn row<R: Row>(&mut self, key: &[u8]) -> Result<Option<R>, Error> {
        Ok(self
            .value(key)?
            .map(|value| decode(key, &value))
            .transpose()?)
    }

    /// Returns the first row of a range, and moves the range beyond it.
    pub fn next<R: Row>(&mut self, (from, below): &mut Bounds) -> Result<Option<(Key, R)>, Error> {
        let Some((key, value)) = self.store.first(from, below)? else {
            return Ok(None);
        };
        *from = keys::successor(&key);
        let row = decode(&key, &value)?;
        Ok(Some((key, row)))
    }

    /// Returns the wanted rows of a range.
    pub(crate) fn find<R: Row>(
        &mut self,
        mut range: Bounds,
        is_wanted: &dyn Fn(&R) -> bool,
    ) -> Result<Vec<R>, Error> {
        let mut rows = Vec::new();
        while let Some((_, row)) = self.next(&mut range)? {
            if is_wanted(&row) {
                rows.push(row);
            }
        }
        Ok(rows)
    }

    /// Visits all rows of one type in a scope. A node and a client see different orders, so no
    /// answer may depend on it.
    pub(crate) fn scan<R: Row>(
        &mut self,
        scope: &str,
        visit: &mut dyn FnMut(&[u8], R),
    ) -> Result<(), Error> {
        let subtree = keys::subtree(R::SPACE, scope);
        self.store.scan(&subtree, &mut |key, value| {
            decode(key, value).map(|row| visit(key, row))
        })
    }

    /// Returns all rows of one type in a scope, by key.
    pub fn rows<R: Row>(&mut self, scope: &str) -> Result<Vec<R>, Error> {
        self.find(whole(R::SPACE, scope), &|_| true)
    }

    /// Returns the tenant of `scope`, or else the tenants in which the client may read `space`. The
    /// result lacks `*`.
    pub fn tenants(&mut self, space: Space, scope: Option<&str>) -> Result<Vec<String>, Error> {
        let mut tenants: Vec<_> = self
            .rows::<Tenant>(ALL_TENANTS)?
            .iter()
            .map(|row| row.name.to_string())
            .collect();
        tenants.retain(|name| name != ALL_TENANTS);
        let known = tenants.len();

        match scope.map(tenant_of) {
            None => {
                let hidden: Vec<_> = tenants
                    .extract_if(.., |name| !self.store.may_read(&keys::subtree(space, name)))
                    .collect();
                // A client that may read no tenant gets the store's refusal, and not an empty
                // answer.
                if let ([], Some(name)) = (tenants.as_slice(), hidden.first()) {
                    self.store.get(&keys::subtree(space, name))?;
                }
            }
            Some(ALL_TENANTS) => tenants.clear(),
            Some(named) if tenants.iter().any(|name| name == named) => {
                tenants = vec![named.to_owned()]
            }
            Some(named) => {
                let note = format!(
                    "the chain has no tenant {named}; a tenant exists from its first key or grant"
                );
                return Err(Refusal::new(Code::ApiNotFound, note).into());
            }
        }
        self.covered.all_tenants =
            tenants.len() == known && scope.is_none_or(|scope| !scope.contains('/'));
        self.covered.tenants.clone_from(&tenants);
        Ok(tenants)
    }

    /// Returns the only tenant that the answer covers, or else `*`.
    pub(crate) fn only_tenant(&self) -> String {
        if let [only] = self.covered.tenants.as_slice() {
            only.clone()
        } else {
            ALL_TENANTS.into()
        }
    }

    /// Returns the parameters of the chain.
    pub fn parameters(&mut self) -> Result<Parameters, Error> {
        Ok(self
            .row(&keys::single(Space::Parameters))?
            .unwrap_or_default())
    }

    /// Returns the owner of a key.
    pub fn owner(&mut self, kid: Kid) -> Result<Option<String>, Error> {
        if !self.owners.contains_key(&kid) && self.may_read(Space::Keys, ALL_TENANTS) {
            let key = self.row::<KeyRow>(&keys::by_kid(Space::Keys, &kid))?;
            let owner = key.map(|key| self.owner_of(&key)).transpose()?;
            self.owners.insert(kid, owner);
        }
        Ok(self.owners.get(&kid).cloned().flatten())
    }

    /// Returns the owner of a key. A host key's is the path of its host, if the client may know it:
    /// the host name in an event is only the host's claim.
    pub fn owner_of(&mut self, key: &KeyRow) -> Result<String, Error> {
        let (tenant, owner) = (key.tenant.as_str(), key.subject.as_str());
        if key.role == Role::Host
            && self.may_read(Space::Hosts, tenant)
            && let Some(host) = self.row::<HostRow>(&keys::host(tenant, owner))?
        {
            return Ok(host.path.to_string());
        }
        Ok(owner.into())
    }
}

pub(crate) fn whole(space: Space, scope: &str) -> Bounds {
    keys::whole(keys::subtree(space, scope))
}

/// Refuses a field of a request. The note begins with the field's name.
pub fn argument(note: impl Into<String>) -> Refusal {
    Refusal::new(Code::ApiArgument, note.into())
}

/// Parses the field `tenant`, which is empty for every tenant of the client.
pub fn parse_scope(tenant: &str) -> Result<Option<&str>, Refusal> {
    match tenant {
        "" => Ok(None),
        _ if is_scope(tenant) => Ok(Some(tenant)),
        _ => Err(argument(
            "tenant: expected a tenant, a path such as acme/edge, or `*`",
        )),
    }
}

/// Parses the fields `subject` and `kind`. Without a kind, the subject is an address, a prefix or a
/// host.
///
/// These three may be pasted with blanks, a port, brackets or `[.]`. An event must not have such a
/// form.
pub fn parse_subject(subject: &str, kind: &str) -> Result<Subject, Refusal> {
    check_kind(kind)?;
    let (kind, expected) = match kind {
        "" if subject.contains('/') => ("cidr", "prefix; a subject of another kind needs `kind`"),
        "" => (
            "host",
            "address or host name; a subject of another kind needs `kind`",
        ),
        kind => (kind, kind),
    };
    let parsed = match kind {
        "ip" | "cidr" | "host" => {
            Subject::parse(kind, without_port(&subject.trim().replace("[.]", ".")))
        }
        _ => Subject::parse(kind, subject),
    };
    parsed.ok_or_else(|| argument(format!("subject: expected a valid {expected}")))
}

/// Removes a port and brackets. An IPv6 address without brackets has no port, because that would be
/// its last group.
fn without_port(text: &str) -> &str {
    let takes_port =
        |host: &str| host.ends_with(']') || (host.contains('.') && !host.contains(':'));
    let host = match text.rsplit_once(':') {
        Some((host, port)) if takes_port(host) && port.parse::<u16>().is_ok() => host,
        _ => text,
    };
    host.strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(host)
}

/// Checks the field `kind`.
pub fn check_kind(kind: &str) -> Result<(), Refusal> {
    if kind.len() > 32
        || !kind
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
    {
        return Err(argument(
            "kind: expected a word in lower case, such as ip or user",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pasted_address_is_understood() {
        for (text, kind, expected) in [
            (" 1.2.3.4:443\n", "", "ip 1.2.3.4"),
            ("1.2.3[.]4", "ip", "ip 1.2.3.4"),
            ("1.2.3[.]0/24", "", "cidr 1.2.3.0/24"),
            ("[2001:db8::1]:443", "", "ip 2001:db8::1"),
            ("[2001:db8::1]", "", "ip 2001:db8::1"),
            ("2001:db8::1:443", "", "ip 2001:db8::1:443"),
            ("evil[.]example:8080", "", "host evil.example"),
            ("a[.]b:1", "user", "user a[.]b:1"),
        ] {
            assert_eq!(parse_subject(text, kind).unwrap().to_string(), expected);
        }
        for text in [
            "1.2.3.4:65536",
            "1.2.3.4:",
            "[1.2.3.4",
            "user:1000",
            "1.2.3.4:1:2",
        ] {
            assert!(parse_subject(text, "").is_err(), "{text}");
        }
    }
}
