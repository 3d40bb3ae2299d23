//! Decrypts the payload for `cybermesh event why --reader-key`.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_client::ProvenItem;
use cybermesh_keys::ReaderKeys;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;

use crate::shared::passphrase::PassphraseFile;
use crate::shared::person::PersonsArg;

/// Opens a reader's key file, and also returns its passphrase if the file is encrypted.
pub(crate) fn open_reader(
    file: &Path,
    passphrase: &PassphraseFile,
) -> Result<(ReaderKeys, Option<String>), Failure> {
    let text = if ReaderKeys::needs_passphrase(file)? { Some(passphrase.read(file)?) } else { None };
    Ok((ReaderKeys::open(file, text.as_deref().unwrap_or_default())?, text))
}

/// The options that decrypt a payload.
#[derive(Args)]
pub(crate) struct Decryption {
    /// Decrypt the payload with this key file of a reader. A person's payload also needs --persons.
    #[arg(long, value_name = "FILE")]
    reader_key: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    persons: PersonsArg,
}

impl Decryption {
    /// Adds the person and the plaintext of an encrypted event, as far as the options allow.
    pub(crate) fn add_to(&self, mut answer: Answer, proven: &ProvenItem) -> Result<Answer, Failure> {
        let refused = |refusal: Refusal| Failure {
            exit: Exit::of(refusal.code),
            ..Failure::refused("cannot decrypt the payload", refusal)
        };
        let unproven = || {
            refused(Refusal::new(
                Code::PayloadUnreadable,
                "the proof has no payload that a producer has signed",
            ))
        };
        let Some(signed) = proven.item.event() else {
            return if self.reader_key.is_some() { Err(unproven()) } else { Ok(answer) };
        };
        let event = signed.event();
        let Some(encryption) = &event.encryption else { return Ok(answer) };
        let store = if encryption.person.is_empty() { None } else { self.persons.open()? };
        if store.is_none() && !encryption.person.is_empty() && self.reader_key.is_some() {
            let what = format!(
                "the payload is about the person {}, so it also needs that secret",
                encryption.person
            );
            return Err(Failure::usage(what, "name the gateway's store with --persons or CYBERMESH_PERSONS"));
        }
        let mut person = None;
        if let Some(store) = store {
            person = store.by_pseudonym(&event.tenant, &encryption.person)?;
            let name = person.as_ref().map(|person| person.name.as_str());
            answer = answer.field_as("person", name.unwrap_or("erased, or expired"), name);
        }
        let Some(file) = &self.reader_key else {
            let options =
                if encryption.person.is_empty() { "--reader-key" } else { "--reader-key and --persons" };
            return Ok(answer.field_as(
                "payload",
                format!("encrypted; pass {options} to read it"),
                None::<&str>,
            ));
        };
        // Anyone can encrypt for a reader, and a failed redrive may contain an event with a forged signature.
        if proven.verified.kind != ItemKind::Event && proven.verified.outcome != Code::RedriveApplied {
            return Err(unproven());
        }
        let (keys, _) = open_reader(file, &self.passphrase)?;
        let plaintext = keys.decrypt(event, person.as_ref().map(|person| &person.secret)).map_err(refused)?;
        Ok(match String::from_utf8(plaintext) {
            Ok(text) => answer.field("payload", text),
            Err(binary) => answer.field("payload hex", hex::encode(binary.as_bytes())),
        })
    }
}
