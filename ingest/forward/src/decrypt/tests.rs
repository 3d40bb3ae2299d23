//! Tests of sinks that decrypt, on heights from the real executor.

use std::collections::BTreeSet;
use std::slice;

use cybermesh_client::ProvenHeight;
use cybermesh_effects::items::{event, signed, with_payload};
use cybermesh_keys::{Randomness, encrypt_payload};
use cybermesh_mapping::Template;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::control::v1::ControlRecord;
use cybermesh_proto::reader::Reader;
use cybermesh_stores::persons::{KEEP_MAX, PersonSettings};
use prost::Message as _;
use serde_json::json;
use tempfile::TempDir;

use super::*;
use crate::archive::mapping::{decrypt, height_rows};
use crate::archive::tests::{NOW_MS, decide, new_chain, producer};
use crate::envelope::Envelope;
use crate::render::{Undelivered, render, render_again};
use crate::{Cause, Format, Rejection, Route, Selection, SinkError};

const PAYLOAD: &str = r#"{"note":"marker"}"#;

/// A height with one encrypted event about alice.
struct Site {
    directory: TempDir,
    store: PersonStore,
    pseudonym: String,
    height: ProvenHeight,
}

impl Site {
    fn new(change: fn(&mut Event)) -> Self {
        let directory = TempDir::new().unwrap();
        let store = PersonStore::open(&PersonSettings::default(), directory.path()).unwrap();
        let secret = store.retain("acme", "alice", KEEP_MAX).unwrap();
        let (keys, pseudonym) = (
            ReaderKeys::generate(NOW_MS, 30, 1).unwrap(),
            secret.pseudonym(),
        );
        let text = keys.text(None).unwrap();
        cybermesh_service::files::create_private(
            &directory.path().join("soc.key"),
            text.as_bytes(),
        )
        .unwrap();
        let login = event(&producer(), 0, 1, NOW_MS, "user", &pseudonym);
        let mut login = with_payload(login, "application/json", PAYLOAD.into());
        login.title = format!("Login of {pseudonym}");
        let reader = Reader {
            name: "soc".into(),
            revision: 1,
            periods: keys.periods(),
        };
        encrypt_payload(
            &mut login,
            &reader,
            NOW_MS,
            Some(&secret),
            Randomness::System,
        )
        .unwrap();
        change(&mut login);
        let height = decide(&mut new_chain(), vec![signed(&producer(), &login)]);
        Self {
            directory,
            store,
            pseudonym,
            height,
        }
    }

    fn decryptor(&self) -> Decryptor {
        let keys = ReaderKeys::open(&self.directory.path().join("soc.key"), "").unwrap();
        Decryptor {
            keys: Some(keys),
            reader: None,
            persons: Some(self.store.clone()),
        }
    }

    /// Returns the delivered record, or the line of its dead letter.
    fn send(&self, decryptor: Decryptor) -> Result<Value, String> {
        let rendered = render(
            &route(decryptor),
            slice::from_ref(&self.height),
            &BTreeSet::new(),
        )
        .unwrap();
        match rendered.unfit.into_iter().next() {
            Some(Undelivered { origin, to, reason }) => {
                Err(serde_json::to_string(&origin.dead_letter(to, reason)).unwrap())
            }
            None => Ok(serde_json::from_str(&rendered.records[0].body).unwrap()),
        }
    }
}

fn route(decryptor: Decryptor) -> Route {
    let topics = Some(vec!["control.events.v1".to_owned()]);
    let selection = Selection {
        topics,
        has_default_destination: true,
        ..Selection::default()
    };
    Route {
        selection,
        format: Format::Template(Envelope::named("plain").unwrap()),
        proof: true,
        decryptor,
    }
}

fn other_keys() -> ReaderKeys {
    ReaderKeys::generate(NOW_MS, 30, 1).unwrap()
}

#[test]
fn sink_with_access_gets_payload_and_name_beside_the_unchanged_proof() {
    let site = Site::new(|_| {});
    let record = site.send(site.decryptor()).unwrap();
    let event = &record["event"];
    assert_eq!(
        (&event["data"], &event["decrypted"]),
        (&json!({ "note": "marker" }), &json!(true))
    );
    assert_eq!(
        (&event["title"], &record["subject"]["value"]),
        (&json!("Login of alice"), &json!("alice"))
    );
    let proof = STANDARD.decode(record["record"].as_str().unwrap()).unwrap();
    assert!(
        site.height.leaves.contains(
            &ControlRecord::decode(proof.as_slice())
                .unwrap()
                .leaf
                .unwrap()
        )
    );
}

#[test]
fn sink_without_a_key_or_of_another_reader_gets_the_ciphertext_without_data() {
    let site = Site::new(|_| {});
    let other = Decryptor {
        keys: Some(other_keys()),
        reader: Some("acme/legal".into()),
        persons: None,
    };
    for decryptor in [Decryptor::default(), other] {
        let event = site.send(decryptor).unwrap()["event"].take();
        assert_eq!(
            (&event["encrypted"], &event["data"]),
            (&json!(true), &Value::Null)
        );
        assert_eq!(event["entity_value"], site.pseudonym);
    }
}

#[test]
fn wrong_key_missing_store_changed_byte_or_moved_ciphertext_is_a_dead_letter_without_clear_text() {
    let whole = Site::new(|_| {});
    let moved = Site::new(|event| event.seq += 1);
    let changed = Site::new(|event| {
        let mut payload = event.payload.to_vec();
        payload[0] ^= 1;
        event.content_sha256 = sha256(&[&payload]).as_bytes().to_vec();
        event.payload = payload.into();
    });
    for (site, decryptor) in [
        (
            &whole,
            Decryptor {
                keys: Some(other_keys()),
                ..whole.decryptor()
            },
        ),
        (
            &whole,
            Decryptor {
                persons: None,
                ..whole.decryptor()
            },
        ),
        (&moved, moved.decryptor()),
        (&changed, changed.decryptor()),
    ] {
        let line = site.send(decryptor).unwrap_err();
        assert!(
            line.contains("payload.unreadable")
                && !line.contains("alice")
                && !line.contains("marker"),
            "{line}"
        );
    }
}

#[test]
fn dead_letter_is_decrypted_by_a_retry_with_the_right_key() {
    let site = Site::new(|_| {});
    let line = site
        .send(Decryptor {
            keys: Some(other_keys()),
            ..site.decryptor()
        })
        .unwrap_err();
    let record = render_again(
        &route(site.decryptor()),
        &serde_json::from_str(&line).unwrap(),
    )
    .unwrap();
    assert!(record.body.contains(PAYLOAD) && record.body.contains("Login of alice"));
}

#[test]
fn refusal_by_the_system_keeps_neither_its_quotation_nor_a_destination_from_the_record() {
    let mut route = route(Decryptor {
        keys: Some(other_keys()),
        ..Decryptor::default()
    });
    route.selection.to = Some(Template::parse("${record.event.data.note}").unwrap());
    assert_eq!(route.public_destination("marker".into()), "");
    let rejection = |reason: &str| Rejection {
        index: 0,
        cause: Cause::Either,
        reason: reason.into(),
    };
    for (answer, kept) in [
        (
            SinkError::Refused(vec![(0, "HTTP 422: marker".into())]),
            SinkError::Refused(vec![(0, "HTTP 422".into())]),
        ),
        (
            SinkError::Rejected(vec![rejection("HTTP 400: marker")]),
            SinkError::Rejected(vec![rejection("HTTP 400")]),
        ),
    ] {
        assert_eq!(route.public_error(answer), kept);
    }
}

#[test]
fn erased_person_is_delivered_marked_and_without_payload() {
    let site = Site::new(|_| {});
    site.store.erase("acme", Some("alice")).unwrap();
    let event = site.send(site.decryptor()).unwrap()["event"].take();
    assert_eq!(
        (&event["erased"], &event["payload"]),
        (&json!(true), &json!(""))
    );
    assert_eq!(event["entity_value"], site.pseudonym);
}

#[test]
fn erased_person_of_another_reader_keeps_the_ciphertext() {
    let site = Site::new(|_| {});
    site.store.erase("acme", Some("alice")).unwrap();
    let record = site
        .send(Decryptor {
            reader: Some("acme/legal".into()),
            ..site.decryptor()
        })
        .unwrap();
    assert_eq!(
        (&record["event"]["encrypted"], &record["event"]["erased"]),
        (&json!(true), &Value::Null)
    );
}

#[test]
fn unreachable_store_is_an_outage() {
    let site = Site::new(|_| {});
    let persons = PersonStore::existing(
        &PersonSettings::default(),
        &site.directory.path().join("away"),
    )
    .ok();
    let route = route(Decryptor {
        persons,
        ..site.decryptor()
    });
    let rendered = render(&route, slice::from_ref(&site.height), &BTreeSet::new());
    assert!(
        matches!(rendered, Err(SinkError::Unavailable(why)) if why.contains("store of persons"))
    );
}

#[test]
fn archive_adds_payload_and_name_beside_the_signed_bytes() {
    let site = Site::new(|_| {});
    let signed = height_rows(&site.height, site.height.contents.as_ref().unwrap()).transactions;
    let archive = |decryptor: Decryptor| {
        let mut rows = signed.clone();
        decrypt(&mut rows, &decryptor).unwrap();
        assert_eq!(rows[0].payload, signed[0].payload);
        let row = rows.remove(0);
        (
            row.decryption.unwrap(),
            row.plaintext,
            row.person,
            row.title == Some("Login of alice".into()),
        )
    };
    assert_eq!(
        archive(site.decryptor()),
        (
            "decrypted".into(),
            Some(PAYLOAD.into()),
            Some("alice".into()),
            true
        )
    );
    assert_eq!(
        archive(Decryptor {
            keys: Some(other_keys()),
            ..site.decryptor()
        })
        .0,
        "payload.unreadable"
    );
    site.store.erase("acme", Some("alice")).unwrap();
    assert_eq!(
        archive(site.decryptor()),
        ("payload.erased".into(), None, None, false)
    );
}
