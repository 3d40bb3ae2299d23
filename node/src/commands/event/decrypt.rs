//! Decrypts the payload for `cybermesh event show --reader-key`.

use std::path::PathBuf;

use clap::Args;
use cybermesh_client::ProvenItem;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::{Exit, Failure};

use crate::shared::passphrase::PassphraseFile;
use crate::shared::person::PersonsArg;
use crate::shared::readers::open_reader;
use crate::terminal::Answer;

/// The options that decrypt a payload.
#[derive(Args)]
pub(super) struct Decryption {
    /// Decrypt the payload with this reader key file.
    ///
    /// A data subject's payload also requires --persons.
    #[arg(long, value_name = "FILE")]
    reader_key: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    persons: PersonsArg,
}

impl Decryption {
    /// Adds the person and the plaintext of an encrypted event, as far as the options allow.
    pub(super) fn add_to(
        &self,
        mut answer: Answer,
        proven: &ProvenItem,
    ) -> Result<Answer, Failure> {
        let refused = |refusal: Refusal| Failure {
            exit: Exit::of(refusal.code),
            ..Failure::failed_check("cannot decrypt the payload", refusal)
        };
        let unsigned = "the proof has no payload that a producer has signed";
        let unproven = || refused(Refusal::new(Code::PayloadUnreadable, unsigned));
        let Some(signed) = proven.item.event() else {
            return if self.reader_key.is_some() {
                Err(unproven())
            } else {
                Ok(answer)
            };
        };
        let event = signed.event();
        let Some(encryption) = &event.encryption else {
            return Ok(answer);
        };

        let pseudonym = &encryption.person;
        let store = if pseudonym.is_empty() {
            None
        } else {
            self.persons.open()?
        };
        if store.is_none() && !pseudonym.is_empty() && self.reader_key.is_some() {
            let what = format!(
                "the payload is about the person {pseudonym}, so it also needs that secret"
            );
            return Err(Failure::usage(
                what,
                "name the gateway's store with --persons or CYBERMESH_PERSONS",
            ));
        }
        let mut person = None;
        if let Some(store) = store {
            person = store.by_pseudonym(&event.tenant, pseudonym)?;
            let name = person.as_ref().map(|person| person.name.as_str());
            answer = answer.field_as("person", name.unwrap_or("erased, or expired"), name);
        }

        let Some(file) = &self.reader_key else {
            let options = if pseudonym.is_empty() {
                "--reader-key"
            } else {
                "--reader-key and --persons"
            };
            let text = format!("encrypted; pass {options} to read it");
            return Ok(answer.field_as("payload", text, None::<&str>));
        };

        // Anyone can encrypt for a reader, and a failed redrive may contain an event with a forged
        // signature.
        if proven.verified.kind != ItemKind::Event
            && proven.verified.outcome != Code::RedriveApplied
        {
            return Err(unproven());
        }
        let (keys, _) = open_reader(file, &self.passphrase)?;
        let plaintext = keys
            .decrypt(event, person.as_ref().map(|person| &person.secret))
            .map_err(refused)?;
        Ok(match String::from_utf8(plaintext) {
            Ok(text) => answer.field("payload", text),
            Err(binary) => answer.field("payload hex", hex::encode(binary.as_bytes())),
        })
    }
}
