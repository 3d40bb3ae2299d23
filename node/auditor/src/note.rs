//! Checkpoints as signed notes, by C2SP's `signed-note`, `tlog-checkpoint` and `tlog-cosignature`.
//!
//! A log's key is Ed25519, and a witness's key is Ed25519 or ML-DSA-44. A signature of an unknown
//! key is ignored, and a false signature of a known key spoils the note. A checkpoint with
//! extension lines is refused, because the auditor writes none.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use cybermesh_keys::{Fast, KeyError, Seed};
use cybermesh_proto::Digest;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::{Algorithm, SignatureCheck as _};

/// A note has at most 128 KiB, which is room for the 16 post-quantum signatures that the
/// specification demands.
pub const NOTE_BYTES_MAX: usize = 128 * 1024;

/// The signature types of a key, with their numbers in `signed-note`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyType {
    /// A log's Ed25519 key.
    Log = 1,
    /// A witness's Ed25519 key, which also signs the time.
    Witness = 4,
    /// A witness's ML-DSA-44 key, which also signs the time and its own name.
    MlDsaWitness = 6,
}

impl KeyType {
    pub(crate) const WITNESSES: &[Self] = &[Self::Witness, Self::MlDsaWitness];

    const fn algorithm(self) -> Algorithm {
        match self {
            Self::Log | Self::Witness => Algorithm::Ed25519,
            Self::MlDsaWitness => Algorithm::MlDsa44,
        }
    }
}

/// The reason why a note is not accepted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoteError {
    /// The text has another format.
    #[error("the text is not a signed checkpoint")]
    Malformed,
    /// The checkpoint has this origin, and not the expected one.
    #[error("the checkpoint belongs to another log, {0}")]
    Origin(String),
    /// The signature of the key with this name is missing or false.
    #[error("the checkpoint has no valid signature of {0}")]
    Signature(String),
    /// The cosignatures make no quorum. The list names the witnesses that have not cosigned.
    #[error("too few witnesses have cosigned the checkpoint; missing: {}", .0.join(", "))]
    Quorum(Vec<String>),
}

/// The head of a log. `Display` gives the text that is signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The name of the log and of its key.
    pub origin: String,
    /// The number of leaves.
    pub size: u64,
    /// The root of the RFC 6962 tree.
    pub root: Digest,
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            formatter,
            "{}\n{}\n{}",
            self.origin,
            self.size,
            BASE64.encode(self.root.as_bytes())
        )
    }
}

/// The public key of a log or a witness. `Display` gives the form that policies and witnesses take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifierKey {
    pub(crate) name: String,
    kind: KeyType,
    pub(crate) public: Vec<u8>,
}

impl VerifierKey {
    /// Parses `name+id+key`, whose signature type must be one of `allowed`.
    pub(crate) fn parse(text: &str, allowed: &[KeyType]) -> Option<Self> {
        let (name, rest) = text.split_once('+')?;
        let bytes = BASE64.decode(rest.split_once('+')?.1).ok()?;
        let (number, public) = bytes.split_first()?;
        let kind = *allowed.iter().find(|kind| **kind as u8 == *number)?;
        if name.is_empty() || public.len() != kind.algorithm().key_bytes() {
            return None;
        }

        let key = Self {
            name: name.to_owned(),
            kind,
            public: public.to_vec(),
        };
        (key.to_string() == text).then_some(key)
    }

    fn id(&self) -> [u8; 4] {
        let kind = [self.kind as u8];
        let hash = sha256(&[self.name.as_bytes(), b"\n", &kind, &self.public]);
        let [first, second, third, fourth, ..] = *hash.as_bytes();
        [first, second, third, fourth]
    }

    /// Returns the time of a valid signature. A log signs no time, which counts as 0.
    fn verify(&self, checkpoint: &Checkpoint, signature: &[u8]) -> Option<u64> {
        let (time, signature) = if self.kind == KeyType::Log {
            (0, signature)
        } else {
            let (time, signature) = signature.split_first_chunk()?;
            (u64::try_from(i64::from_be_bytes(*time)).ok()?, signature)
        };
        // With the time 0, an ML-DSA witness doesn't claim that this is the newest tree it has seen.
        if self.kind == KeyType::MlDsaWitness && time == 0 {
            return None;
        }

        let message = self.signed_bytes(checkpoint, time)?;
        Fast.strict(self.kind.algorithm(), &self.public, &message, signature)
            .then_some(time)
    }

    /// Returns the message that this key signs, unless a name is too long for it.
    fn signed_bytes(&self, checkpoint: &Checkpoint, time: u64) -> Option<Vec<u8>> {
        Some(match self.kind {
            KeyType::Log => checkpoint.to_string().into_bytes(),
            KeyType::Witness => format!("cosignature/v1\ntime {time}\n{checkpoint}").into_bytes(),
            // This type signs a range of leaves, which for a checkpoint starts at 0.
            KeyType::MlDsaWitness => [
                b"subtree/v1\n\0".as_slice(),
                &[u8::try_from(self.name.len()).ok()?],
                self.name.as_bytes(),
                &time.to_be_bytes(),
                &[u8::try_from(checkpoint.origin.len()).ok()?],
                checkpoint.origin.as_bytes(),
                &0_u64.to_be_bytes(),
                &checkpoint.size.to_be_bytes(),
                checkpoint.root.as_bytes(),
            ]
            .concat(),
        })
    }
}

impl fmt::Display for VerifierKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = BASE64.encode([[self.kind as u8].as_slice(), &self.public].concat());
        write!(
            formatter,
            "{}+{:08x}+{key}",
            self.name,
            u32::from_be_bytes(self.id())
        )
    }
}

/// The private key of a log.
#[derive(Debug)]
pub struct LogKey {
    seed: Seed,
    /// The public key, whose name is the origin.
    pub verifier: VerifierKey,
}

impl LogKey {
    /// Derives the key from 32 random bytes. The origin must contain neither spaces nor `+`.
    pub fn new(origin: &str, seed: [u8; 32]) -> Result<Self, KeyError> {
        let seed = Seed::from_bytes(Algorithm::Ed25519, seed);
        let public = seed.public_key()?;
        Ok(Self {
            seed,
            verifier: VerifierKey {
                name: origin.to_owned(),
                kind: KeyType::Log,
                public,
            },
        })
    }

    /// Signs the checkpoint of a tree.
    pub fn sign(&self, size: u64, root: Digest) -> Result<Note, KeyError> {
        let checkpoint = Checkpoint {
            origin: self.verifier.name.clone(),
            size,
            root,
        };
        let signature = self.seed.sign(checkpoint.to_string().as_bytes())?;
        let bytes = [self.verifier.id().to_vec(), signature].concat();
        Ok(Note {
            checkpoint,
            signatures: vec![Signature {
                name: self.verifier.name.clone(),
                bytes,
            }],
        })
    }
}

/// One signature line. The bytes begin with the key's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Signature {
    name: String,
    bytes: Vec<u8>,
}

/// A checkpoint with signatures that are not yet verified. `Display` gives the content of its file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    pub(crate) checkpoint: Checkpoint,
    pub(crate) signatures: Vec<Signature>,
}

impl Note {
    /// Parses a note, and verifies nothing.
    pub fn parse(bytes: &[u8]) -> Result<Self, NoteError> {
        if bytes.len() > NOTE_BYTES_MAX || bytes.iter().any(|byte| *byte < b' ' && *byte != b'\n') {
            return Err(NoteError::Malformed);
        }
        // A note has one spelling, so the text that is verified later is the text that was read.
        match Self::parse_leniently(bytes) {
            Some(note) if note.to_string().as_bytes() == bytes => Ok(note),
            _ => Err(NoteError::Malformed),
        }
    }

    fn parse_leniently(bytes: &[u8]) -> Option<Self> {
        let mut lines = std::str::from_utf8(bytes).ok()?.lines();
        let origin = lines.next()?.to_owned();
        let size = lines.next()?.parse().ok()?;
        let root = Digest::from_slice(&BASE64.decode(lines.next()?).ok()?)?;

        let mut signatures = Vec::new();
        for line in lines.skip(1) {
            let (name, encoded) = line.strip_prefix("— ")?.split_once(' ')?;
            signatures.push(Signature {
                name: name.to_owned(),
                bytes: BASE64.decode(encoded).ok()?,
            });
        }
        Some(Self {
            checkpoint: Checkpoint { origin, size, root },
            signatures,
        })
    }

    /// Returns the checkpoint, if it has the origin and the signature of this log.
    pub fn verify(&self, log: &VerifierKey) -> Result<&Checkpoint, NoteError> {
        if self.checkpoint.origin != log.name {
            return Err(NoteError::Origin(self.checkpoint.origin.clone()));
        }
        match self.signature_of(log)? {
            Some(_) => Ok(&self.checkpoint),
            None => Err(NoteError::Signature(log.name.clone())),
        }
    }

    /// Verifies the first signature of a key, and returns it with its time in Unix seconds.
    pub(crate) fn signature_of(
        &self,
        key: &VerifierKey,
    ) -> Result<Option<(&Signature, u64)>, NoteError> {
        for signature in self
            .signatures
            .iter()
            .filter(|signature| signature.name == key.name)
        {
            let Some(bytes) = signature.bytes.strip_prefix(key.id().as_slice()) else {
                continue;
            };
            return match key.verify(&self.checkpoint, bytes) {
                Some(time) => Ok(Some((signature, time))),
                None => Err(NoteError::Signature(key.name.clone())),
            };
        }
        Ok(None)
    }
}

impl fmt::Display for Note {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{}", self.checkpoint)?;
        for Signature { name, bytes } in &self.signatures {
            writeln!(formatter, "— {name} {}", BASE64.encode(bytes))?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn log_key() -> LogKey {
        LogKey::new("example.com/log", [0; 32]).unwrap()
    }

    pub(crate) fn signed_note() -> Note {
        log_key().sign(7, Digest::new([9; 32])).unwrap()
    }

    pub(crate) fn witness_key(name: &str, seed: u8) -> VerifierKey {
        VerifierKey {
            kind: KeyType::Witness,
            ..LogKey::new(name, [seed; 32]).unwrap().verifier
        }
    }

    /// Returns the line with which the witness `w<seed>` cosigns [`signed_note`].
    pub(crate) fn cosignature(seed: u8, time: u64) -> String {
        let key = witness_key(&format!("w{seed}"), seed);
        let message = format!("cosignature/v1\ntime {time}\n{}", signed_note().checkpoint);
        let signature = Seed::from_bytes(Algorithm::Ed25519, [seed; 32])
            .sign(message.as_bytes())
            .unwrap();
        let bytes = [key.id().to_vec(), time.to_be_bytes().to_vec(), signature].concat();
        format!("— {} {}\n", key.name, BASE64.encode(bytes))
    }

    pub(crate) fn note_with(lines: &str) -> Note {
        Note::parse(format!("{}{lines}", signed_note()).as_bytes()).unwrap()
    }

    #[test]
    fn a_cosignature_of_litewitness_verifies() {
        let log = "example.com/log+1dde4531+ATtqJ7zOtqQtYqOo0CpvDXNlMhV3HeJDpjrASKGLWdop";
        let signature = "Hd5FMRVGI/JCXkc4hpdF//Iz6RAunnu/VzmYfjVFQLWFNGR95o8U1icFZmFQn3oiEsXv3jWtuU1KCIs7XguskowF1gc=";
        assert_eq!(log_key().verifier.to_string(), log);
        assert!(
            signed_note()
                .to_string()
                .ends_with(&format!("\n\n— example.com/log {signature}\n"))
        );

        let witness = VerifierKey::parse(
            "w1+dacd935e+BJHBE+wIls9m6cAG4l/3HaDFh/s5s7a0NvWLl2IlLFaX",
            KeyType::WITNESSES,
        );
        let line = "— w1 2s2TXgAAAABrNvnA5JwKrRTZBq6dR3NGdsFcj5U5YJorsn+Q8g2H89/MHLa7VKapvtx7Z6ROZuFgDXb+\
                    uLlSHLfjBQgs7OvgQgcJAw==\n";
        assert_eq!(
            note_with(line)
                .signature_of(&witness.unwrap())
                .unwrap()
                .unwrap()
                .1,
            0x6b36_f9c0
        );
    }

    /// Returns the key of an ML-DSA witness, and its line for [`signed_note`]. Both were made with
    /// torchwood 0.10, the library of `litewitness`.
    pub(crate) fn ml_dsa_witness() -> (&'static str, &'static str) {
        include_str!("ml-dsa-witness.txt").split_once('\n').unwrap()
    }

    #[test]
    fn ml_dsa_cosignature_covers_the_time_and_the_whole_checkpoint() {
        let (key, line) = ml_dsa_witness();
        let key = VerifierKey::parse(key, KeyType::WITNESSES).unwrap();
        let note = note_with(line);
        assert!(note.signature_of(&key).unwrap().is_some());

        let changes: [fn(&mut Note); 5] = [
            |note| note.checkpoint.origin.push('2'),
            |note| note.checkpoint.size += 1,
            |note| note.checkpoint.root = Digest::ZERO,
            |note| note.signatures[1].bytes[11] ^= 1,
            |note| note.signatures[1].bytes[12] ^= 1,
        ];
        for (index, change) in changes.into_iter().enumerate() {
            let mut changed = note.clone();
            change(&mut changed);
            let refused = Err(NoteError::Signature("pq".into()));
            assert_eq!(changed.signature_of(&key), refused, "change {index}");
        }
    }

    #[test]
    fn ml_dsa_cosignature_without_a_time_is_refused() {
        let seed = Seed::from_bytes(Algorithm::MlDsa44, [1; 32]);
        let key = VerifierKey {
            name: "pq".into(),
            kind: KeyType::MlDsaWitness,
            public: seed.public_key().unwrap(),
        };
        let checkpoint = signed_note().checkpoint;
        let verify = |time: u64| {
            let message = key.signed_bytes(&checkpoint, time).unwrap();
            let signature = [time.to_be_bytes().to_vec(), seed.sign(&message).unwrap()];
            key.verify(&checkpoint, &signature.concat())
        };
        assert_eq!([verify(1), verify(0)], [Some(1), None]);
    }

    #[test]
    fn any_changed_or_cut_byte_spoils_a_cosigned_note() {
        let is_accepted = |bytes: &[u8]| {
            Note::parse(bytes).is_ok_and(|note| {
                note.verify(&log_key().verifier).is_ok()
                    && matches!(note.signature_of(&witness_key("w1", 1)), Ok(Some(_)))
            })
        };
        let bytes = note_with(&cosignature(1, 1000)).to_string().into_bytes();
        assert!(is_accepted(&bytes));
        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert!(
                !is_accepted(&changed) && !is_accepted(&bytes[..index]),
                "byte {index}"
            );
        }
    }

    #[test]
    fn other_spellings_and_extension_lines_are_malformed() {
        let text = signed_note().to_string();
        for (old, new) in [
            ("\n7\n", "\n07\n"),
            ("\n7\n", "\n+7\n"),
            ("\n\n", "\nmore\n\n"),
            (".", "\x1b"),
        ] {
            assert_eq!(
                Note::parse(text.replace(old, new).as_bytes()),
                Err(NoteError::Malformed),
                "{new:?}"
            );
        }
    }

    #[test]
    fn unknown_signatures_are_ignored_up_to_the_size_limit() {
        let line = format!("— w1 {}\n", BASE64.encode([0_u8; 5000]));
        let note = note_with(&line.repeat(16));
        assert_eq!(note.verify(&log_key().verifier).unwrap().size, 7);
        assert_eq!(note.signature_of(&witness_key("w1", 1)), Ok(None));
        assert_eq!(
            Note::parse(format!("{note}{}", line.repeat(4)).as_bytes()),
            Err(NoteError::Malformed)
        );
    }

    #[test]
    fn the_right_key_cannot_sign_for_another_origin() {
        let mut note = LogKey::new("example.com/log/2", [0; 32])
            .unwrap()
            .sign(7, Digest::ZERO)
            .unwrap();
        let key = log_key().verifier;
        note.signatures[0].name.clone_from(&key.name);
        note.signatures[0].bytes[..4].copy_from_slice(&key.id());
        assert!(note.signature_of(&key).unwrap().is_some());
        assert_eq!(
            note.verify(&key),
            Err(NoteError::Origin("example.com/log/2".into()))
        );
    }

    #[test]
    fn a_time_beyond_63_bits_is_refused() {
        assert!(
            note_with(&cosignature(1, 1 << 63))
                .signature_of(&witness_key("w1", 1))
                .is_err()
        );
    }
}
