//! Decrypts the payloads of verified events, and restores the names of persons, for one sink.
//!
//! The results go only to the sink's system. Dead letters keep the record as the chain has it.

#[cfg(test)]
mod tests;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_keys::ReaderKeys;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::Failure;
use cybermesh_stores::persons::{Names, PersonStore};
use serde_json::Value;

/// The members that name the tenant of a record.
const TENANTS: [&str; 4] = [
    "/event/tenant",
    "/rejected_event/tenant",
    "/rule/scope",
    "/score/scope",
];

/// A sink's access to payloads and names. The default has none.
#[derive(Default)]
pub struct Decryptor {
    /// The keys of a reader.
    pub keys: Option<ReaderKeys>,
    /// The `TENANT/NAME` of that reader, if the events of other readers shall pass encrypted.
    pub reader: Option<String>,
    /// The store of persons.
    pub persons: Option<PersonStore>,
}

/// The result for one payload.
pub(crate) enum Payload {
    /// The payload is not encrypted, or not for this sink.
    Unchanged,
    Clear(Vec<u8>),
    Erased,
    Unreadable(Refusal),
}

impl Decryptor {
    pub(crate) const fn is_active(&self) -> bool {
        self.keys.is_some() || self.persons.is_some()
    }

    pub(crate) fn names(&self) -> Names<'_> {
        Names::new(self.persons.as_ref())
    }

    /// Decrypts a payload. The function fails only if the store does not answer.
    pub(crate) fn payload(&self, event: &Event, names: &mut Names<'_>) -> Result<Payload, Failure> {
        let Some(encryption) = &event.encryption else {
            return Ok(Payload::Unchanged);
        };
        let addressed = format!("{}/{}", event.tenant, encryption.reader);
        if self
            .reader
            .as_ref()
            .is_some_and(|reader| *reader != addressed)
        {
            return Ok(Payload::Unchanged);
        }

        let mut secret = None;
        if !encryption.person.is_empty() && self.persons.is_some() {
            let Some(person) = names.person(&event.tenant, &encryption.person)? else {
                return Ok(Payload::Erased);
            };
            secret = Some(&person.secret);
        }

        let Some(keys) = &self.keys else {
            return Ok(Payload::Unchanged);
        };
        Ok(match keys.decrypt(event, secret) {
            Ok(clear) => Payload::Clear(clear),
            Err(refusal) if refusal.code == Code::PayloadErased => {
                Payload::Unreadable(Refusal::new(
                    Code::PayloadUnreadable,
                    "the payload belongs to a person, so the sink needs `persons = true`",
                ))
            }
            Err(refusal) => Payload::Unreadable(refusal),
        })
    }

    /// Puts names and the clear payload into the JSON of a record. Returns the refusal of an
    /// unreadable payload.
    pub(crate) fn open(
        &self,
        record: &mut Value,
        encrypted: Option<Event>,
        names: &mut Names<'_>,
    ) -> Result<Option<Refusal>, Failure> {
        let scope = TENANTS
            .iter()
            .find_map(|pointer| record.pointer(pointer)?.as_str());
        if let Some(scope) = scope.filter(|_| self.persons.is_some()) {
            let tenant = tenant_of(scope).to_owned();
            names.restore(&tenant, record)?;
        }

        let (Some(event), Some(Value::Object(shown))) = (encrypted, record.get_mut("event")) else {
            return Ok(None);
        };
        let (mark, clear) = match self.payload(&event, names)? {
            Payload::Unchanged => return Ok(None),
            Payload::Unreadable(refusal) => return Ok(Some(refusal)),
            Payload::Clear(clear) => ("decrypted", clear),
            Payload::Erased => ("erased", Vec::new()),
        };

        shown.insert(mark.into(), true.into());
        shown.insert("encrypted".into(), false.into());
        shown.remove("encryption");
        shown.insert("payload".into(), STANDARD.encode(&clear).into());
        let data = cybermesh_answers::records::data(&event.content_type, &clear);
        shown.extend(data.map(|data| ("data".into(), data)));
        Ok(None)
    }
}
