//! A witness policy, by C2SP's `tlog-policy`: a log, its witnesses, and the quorum that must cosign
//! a checkpoint.
//!
//! No key counts twice: a public key occurs once in a policy, and a name is a member of one group.
//! Unlike the specification, a policy has exactly one log, because the owner of two logs could keep
//! a history in each.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cybermesh_service::{Failure, files};

use crate::note::{Checkpoint, KeyType, Note, NoteError, VerifierKey};

/// A policy has at most 128 KiB, about twice the size of 32 ML-DSA keys.
const POLICY_BYTES_MAX: usize = 128 * 1024;
/// A policy has at most 32 witnesses, as the specification recommends. Each is asked by a thread of
/// its own.
const WITNESSES_MAX: usize = 32;
/// The predefined quorum that needs no cosignature.
const NONE: &str = "none";

/// The reason why a policy is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// The line with this number breaks a rule.
    #[error("line {0}: {1}")]
    Line(usize, PolicyLineError),
    /// The log or the quorum is missing or repeated.
    #[error("a witness policy needs exactly one `log` line and one `quorum` line")]
    Incomplete,
}

/// The rule that one line of a witness policy breaks.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyLineError {
    /// The line has none of the known forms.
    #[error("expected log KEY, witness NAME KEY [URL], group NAME K NAMES, or quorum NAME")]
    Syntax,
    /// The key is malformed, or has the wrong type.
    #[error(
        "expected a key as NAME+ID+BASE64: type 1 (Ed25519) for a log, and 4 (Ed25519) or 6 (ML-DSA-44) for a witness"
    )]
    InvalidKey,
    /// The key would count twice.
    #[error("an earlier line has the same public key")]
    RepeatedKey,
    /// The name is `none`, or that of an earlier witness or group.
    #[error("the name is already taken")]
    TakenName,
    /// The policy has reached the limit on witnesses.
    #[error("too many witnesses")]
    TooManyWitnesses,
    /// A group's threshold cannot be parsed.
    #[error("the threshold must be `any`, `all` or a number")]
    InvalidThreshold,
    /// A group's threshold would always or never be met.
    #[error("the threshold must be from 1 to the number of members")]
    ThresholdOutOfRange,
    /// A group's member is unknown, or would count twice.
    #[error("a member must be defined on an earlier line, and be a member only once")]
    InvalidMember,
    /// The quorum names no earlier witness or group.
    #[error("the quorum must be defined on an earlier line")]
    UnknownQuorum,
}

#[derive(Clone, Debug)]
pub(crate) struct Witness {
    pub(crate) name: String,
    pub(crate) key: VerifierKey,
    pub(crate) url: Option<String>,
}

#[derive(Clone, Debug)]
struct Group {
    name: String,
    threshold: usize,
    members: Vec<String>,
}

/// A valid witness policy.
#[derive(Clone, Debug)]
pub struct WitnessPolicy {
    /// The key of the log, whose name is the origin.
    pub log: VerifierKey,
    pub(crate) witnesses: Vec<Witness>,
    /// Each group comes after its members.
    groups: Vec<Group>,
    quorum: String,
}

/// A checkpoint that a quorum has cosigned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Witnessed {
    /// The checkpoint.
    pub checkpoint: Checkpoint,
    /// The time of each cosignature in Unix seconds, by the witness's name in the policy.
    pub cosigned: BTreeMap<String, u64>,
}

impl WitnessPolicy {
    /// Reads the file of a policy.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let bad = |error| {
            Failure::usage(
                format!("{}: {error}", path.display()),
                "correct the witness policy",
            )
        };
        Self::parse(&String::from_utf8_lossy(&files::read(
            path,
            POLICY_BYTES_MAX,
        )?))
        .map_err(bad)
    }

    /// Parses a policy.
    pub fn parse(text: &str) -> Result<Self, PolicyError> {
        let mut parser = Parser::default();
        for (number, line) in (1..).zip(text.lines()) {
            let words: Vec<_> = line.split_ascii_whitespace().collect();
            parser
                .line(&words)
                .map_err(|rule| PolicyError::Line(number, rule))?;
        }

        let Parser {
            logs,
            quorums,
            witnesses,
            groups,
            ..
        } = parser;
        match (logs.as_slice(), quorums.as_slice()) {
            ([log], [quorum]) => Ok(Self {
                log: log.clone(),
                witnesses,
                groups,
                quorum: quorum.clone(),
            }),
            _ => Err(PolicyError::Incomplete),
        }
    }

    /// Returns whether two quorums can share no witness, so that even honest witnesses could cosign
    /// two histories.
    pub fn has_disjoint_quorums(&self) -> bool {
        // A witness serves one history, and a group with disjoint quorums serves both.
        let mut serve_both = BTreeSet::from([NONE]);
        for group in &self.groups {
            let twice = group
                .members
                .iter()
                .filter(|member| serve_both.contains(member.as_str()))
                .count();
            if group.members.len() + twice >= 2 * group.threshold {
                serve_both.insert(group.name.as_str());
            }
        }
        serve_both.contains(self.quorum.as_str())
    }

    /// Demands the log's origin and signature, and the cosignatures of a quorum.
    pub fn verify(&self, note: &Note) -> Result<Witnessed, NoteError> {
        let checkpoint = note.verify(&self.log)?.clone();
        let mut cosigned = BTreeMap::new();
        let mut missing = Vec::new();
        for witness in &self.witnesses {
            if let Some((_, time)) = note.signature_of(&witness.key)? {
                cosigned.insert(witness.name.clone(), time);
            } else {
                missing.push(witness.name.clone());
            }
        }

        let mut satisfied: BTreeSet<&String> = cosigned.keys().collect();
        for group in &self.groups {
            if group
                .members
                .iter()
                .filter(|member| satisfied.contains(member))
                .count()
                >= group.threshold
            {
                satisfied.insert(&group.name);
            }
        }
        if self.quorum != NONE && !satisfied.contains(&self.quorum) {
            return Err(NoteError::Quorum(missing));
        }
        Ok(Witnessed {
            checkpoint,
            cosigned,
        })
    }
}

/// The lines so far.
#[derive(Default)]
struct Parser {
    logs: Vec<VerifierKey>,
    quorums: Vec<String>,
    witnesses: Vec<Witness>,
    groups: Vec<Group>,
    public_keys: BTreeSet<Vec<u8>>,
    names: BTreeSet<String>,
    members: BTreeSet<String>,
}

impl Parser {
    fn line(&mut self, words: &[&str]) -> Result<(), PolicyLineError> {
        match *words {
            [] => {}
            [first, ..] if first.starts_with('#') => {}
            ["log", key] | ["log", key, _] => {
                let key = self.key(key, &[KeyType::Log])?;
                self.logs.push(key);
            }
            ["witness", ..] if self.witnesses.len() == WITNESSES_MAX => {
                return Err(PolicyLineError::TooManyWitnesses);
            }
            ["witness", name, key] | ["witness", name, key, _] => {
                let url = words.get(3).map(|url| url.trim_end_matches('/').to_owned());
                let witness = Witness {
                    name: self.define(name)?,
                    key: self.key(key, KeyType::WITNESSES)?,
                    url,
                };
                self.witnesses.push(witness);
            }
            ["group", name, threshold, ref members @ ..] => self.group(name, threshold, members)?,
            ["quorum", name] if name == NONE || self.names.contains(name) => {
                self.quorums.push(name.into())
            }
            ["quorum", _] => return Err(PolicyLineError::UnknownQuorum),
            _ => return Err(PolicyLineError::Syntax),
        }
        Ok(())
    }

    fn group(
        &mut self,
        name: &str,
        threshold: &str,
        members: &[&str],
    ) -> Result<(), PolicyLineError> {
        let threshold = match threshold {
            "any" => 1,
            "all" => members.len(),
            number => number
                .parse()
                .map_err(|_| PolicyLineError::InvalidThreshold)?,
        };
        if !(1..=members.len()).contains(&threshold) {
            return Err(PolicyLineError::ThresholdOutOfRange);
        }

        let members: Vec<String> = members.iter().copied().map(String::from).collect();
        for member in &members {
            if !self.names.contains(member) || !self.members.insert(member.clone()) {
                return Err(PolicyLineError::InvalidMember);
            }
        }
        let name = self.define(name)?;
        self.groups.push(Group {
            name,
            threshold,
            members,
        });
        Ok(())
    }

    fn define(&mut self, name: &str) -> Result<String, PolicyLineError> {
        if name == NONE || !self.names.insert(name.to_owned()) {
            return Err(PolicyLineError::TakenName);
        }
        Ok(name.to_owned())
    }

    fn key(&mut self, text: &str, allowed: &[KeyType]) -> Result<VerifierKey, PolicyLineError> {
        let key = VerifierKey::parse(text, allowed).ok_or(PolicyLineError::InvalidKey)?;
        // An Ed25519 cosignature does not cover the witness's name, so one signature would serve
        // under two names.
        if !self.public_keys.insert(key.public.clone()) {
            return Err(PolicyLineError::RepeatedKey);
        }
        Ok(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::note::LogKey;
    use crate::note::tests::{cosignature, log_key, ml_dsa_witness, note_with, witness_key};

    /// Parses the log and the witnesses `w1` to `w4`, followed by `rest` from line 6 on.
    fn policy(rest: &str) -> Result<WitnessPolicy, PolicyError> {
        let witnesses = [1, 2, 3, 4].map(witness_line).concat();
        WitnessPolicy::parse(&format!("log {}\n{witnesses}{rest}\n", log_key().verifier))
    }

    fn witness_line(seed: u8) -> String {
        format!(
            "witness w{seed} {}\n",
            witness_key(&format!("w{seed}"), seed)
        )
    }

    fn cosigned_by(seeds: &[u8]) -> Note {
        note_with(
            &seeds
                .iter()
                .map(|seed| cosignature(*seed, 1000))
                .collect::<String>(),
        )
    }

    #[test]
    fn nested_groups_accept_exactly_their_quorums() {
        let rest =
            " # Two firms.\n\ngroup x\t2 w1 w2 w3\ngroup y any w4\ngroup both all x y\nquorum both";
        let policy = policy(rest).unwrap();
        for subset in 0..16_u8 {
            let seeds: Vec<u8> = (1..=4_u8)
                .filter(|seed| (subset >> (seed - 1)) & 1 == 1)
                .collect();
            let is_quorum = seeds.len() >= 3 && seeds.contains(&4);
            assert_eq!(
                policy.verify(&cosigned_by(&seeds)).is_ok(),
                is_quorum,
                "{seeds:?}"
            );
        }
    }

    #[test]
    fn ml_dsa_key_counts_as_a_witness_but_not_as_a_log() {
        let (key, line) = ml_dsa_witness();
        let mixed = policy(&format!("witness pq {key}\ngroup q all w1 pq\nquorum q")).unwrap();
        assert!(mixed.verify(&cosigned_by(&[1])).is_err());
        assert!(
            mixed
                .verify(&note_with(&(cosignature(1, 1000) + line)))
                .is_ok()
        );

        assert_eq!(
            WitnessPolicy::parse(&format!("log {key}\nquorum none")).unwrap_err(),
            PolicyError::Line(1, PolicyLineError::InvalidKey)
        );
    }

    #[test]
    fn quorums_without_a_common_witness_are_recognised() {
        for (groups, are_disjoint) in [
            ("group q 1 w1 w2 w3", true),
            ("group q 2 w1 w2 w3", false),
            ("group q 2 w1 w2 w3 w4", true),
            ("group x any w1 w2\ngroup q all x w3", false),
            ("group x any w1 w2\ngroup q 2 x w3 w4", true),
        ] {
            let policy = policy(&format!("{groups}\nquorum q")).unwrap();
            assert_eq!(policy.has_disjoint_quorums(), are_disjoint, "{groups}");
        }
    }

    #[test]
    fn repeated_and_unknown_cosignatures_make_no_quorum() {
        let policy = policy("group two 2 w1 w2 w3 w4\nquorum two").unwrap();
        let missing = ["w2", "w3", "w4"].map(String::from).to_vec();
        assert_eq!(
            policy.verify(&cosigned_by(&[1, 1, 5])),
            Err(NoteError::Quorum(missing))
        );
        assert_eq!(
            policy.verify(&cosigned_by(&[1, 2])).unwrap().cosigned["w2"],
            1000
        );
    }

    #[test]
    fn no_quorum_replaces_the_signature_of_the_log() {
        for rest in ["quorum none", "quorum w1"] {
            let policy = policy(rest).unwrap();
            let mut note = cosigned_by(&[1]);
            assert!(policy.verify(&note).is_ok());
            note.signatures.remove(0);
            assert_eq!(
                policy.verify(&note),
                Err(NoteError::Signature("example.com/log".into()))
            );
        }
    }

    #[test]
    fn a_policy_cannot_count_a_key_twice() {
        let alias = format!("witness alias {}", witness_key("alias", 1));
        let log_as_witness = format!("witness own {}", witness_key("own", 0));
        for rest in [
            alias.as_str(),
            log_as_witness.as_str(),
            "group x 2 w1 w1",
            "group w2 any w1",
        ] {
            assert!(
                matches!(policy(rest), Err(PolicyError::Line(6, _))),
                "{rest}"
            );
        }
        assert!(matches!(
            policy("group x any w1\ngroup y 2 x w1"),
            Err(PolicyError::Line(7, _))
        ));
    }

    #[test]
    fn an_invalid_line_is_named() {
        let wrong_type = format!(
            "witness w5 {}",
            LogKey::new("w5", [5; 32]).unwrap().verifier
        );
        let wrong_id = format!("witness w5 x{}", witness_key("w5", 5));
        let groups = [
            "group x 0 w1",
            "group x 2 w1",
            "group x all",
            "group x 1 x",
            "group x 1 none",
        ];
        let others = [
            wrong_type.as_str(),
            wrong_id.as_str(),
            "group none 1 w1",
            "quorum x",
            "quorum w1 w2",
        ];
        for rest in groups.into_iter().chain(others) {
            assert!(
                matches!(policy(rest), Err(PolicyError::Line(6, _))),
                "{rest}"
            );
        }
        let crowd: String = (5..=33).map(witness_line).collect();
        assert_eq!(
            policy(&crowd).unwrap_err(),
            PolicyError::Line(34, PolicyLineError::TooManyWitnesses)
        );
    }

    #[test]
    fn a_policy_has_one_log_and_one_quorum() {
        let second_log = format!(
            "log {}\nquorum w1",
            LogKey::new("other", [5; 32]).unwrap().verifier
        );
        for rest in ["", "quorum w1\nquorum none", second_log.as_str()] {
            assert_eq!(policy(rest).unwrap_err(), PolicyError::Incomplete, "{rest}");
        }
        assert_eq!(
            WitnessPolicy::parse("quorum none\n").unwrap_err(),
            PolicyError::Incomplete
        );
    }
}
