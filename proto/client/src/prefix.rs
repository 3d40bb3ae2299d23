//! Ids that people name by their first hex digits.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use cybermesh_api::pb;
use cybermesh_proto::{Code, Digest, ItemId, Refusal};
use cybermesh_service::{Exit, Failure};

use crate::{Client, ParseError};

/// The number of hex digits in a prefix. A whole id has 64.
const DIGITS: RangeInclusive<usize> = 8..=64;
/// A prefix that selects what a key signs needs 16 digits, because a forger could match fewer.
const LONG_DIGITS_MIN: usize = 16;

/// The first 8 to 64 hex digits of an id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Prefix(String);

impl Prefix {
    /// Parses 8 to 64 hex digits.
    pub fn parse(text: &str) -> Option<Self> {
        if !DIGITS.contains(&text.len()) || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        Some(Self(text.to_ascii_lowercase()))
    }

    /// Parses an id that selects what a key signs, which needs at least 16 digits.
    pub fn parse_long(text: &str) -> Result<Self, ParseError> {
        match Self::parse(text) {
            Some(prefix) if text.len() >= LONG_DIGITS_MIN => Ok(prefix),
            _ => Err(ParseError::IdPrefix),
        }
    }

    /// Returns the prefix with all digits of an id.
    pub fn of(id: Digest) -> Self {
        Self(id.to_string())
    }

    /// Returns the id, if the prefix has all its digits.
    pub fn whole(&self) -> Option<Digest> {
        Digest::from_hex(&self.0)
    }

    /// Returns whether the id begins with these digits.
    pub fn matches(&self, id: &Digest) -> bool {
        id.to_string().starts_with(&self.0)
    }

    /// Returns the only id that matches. `noun` names what the ids stand for.
    pub fn pick(
        &self,
        noun: &str,
        ids: impl IntoIterator<Item = Digest>,
    ) -> Result<Digest, Failure> {
        let found: BTreeSet<_> = ids.into_iter().filter(|id| self.matches(id)).collect();
        if found.len() > 1 {
            let ids = found
                .iter()
                .map(Digest::to_string)
                .collect::<Vec<_>>()
                .join(", ");
            let what = format!("{self} matches more than one {noun}: {ids}");
            return Err(Failure::usage(what, "give more digits"));
        }
        found
            .first()
            .copied()
            .ok_or_else(|| Failure::not_found(format!("found no {noun} {self}")))
    }

    /// Completes the id of a decided item. The id has this prefix. The client cannot verify that no
    /// other id has it.
    pub async fn item(&self, client: &mut Client) -> Result<ItemId, Failure> {
        if let Some(id) = self.whole() {
            return Ok(ItemId(id));
        }

        // The request takes whole bytes. An odd last digit does not decode, and is left out.
        let id = self
            .0
            .as_bytes()
            .chunks(2)
            .flat_map(hex::decode)
            .flatten()
            .collect();
        let reply = client
            .raw()
            .item(pb::ItemRequest {
                id,
                ..Default::default()
            })
            .await;
        let ids = client.reply_of(reply)?.ids;

        // `pick` compares all digits, so a node cannot answer with an id that lacks the prefix.
        match self.pick("item", ids.iter().filter_map(|id| Digest::from_slice(id))) {
            Ok(id) => Ok(ItemId(id)),
            // The list has no proof. As a refusal, the error gets checked with the other nodes.
            Err(failure) => {
                let code = if failure.exit == Exit::NotFound {
                    Code::ApiNotFound
                } else {
                    Code::ApiArgument
                };
                let note = format!("{} has searched its items", client.name());
                Err(Failure {
                    because: Some(Refusal::new(code, note)),
                    ..failure
                })
            }
        }
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id_beginning_with(digits: &str) -> Digest {
        Digest::from_hex(&format!("{digits:0<64}")).unwrap()
    }

    fn pick(prefix: &str, ids: [Digest; 4]) -> Result<Digest, Exit> {
        Prefix::parse(prefix)
            .unwrap()
            .pick("key", ids)
            .map_err(|failure| failure.exit)
    }

    #[test]
    fn only_a_unique_prefix_picks_an_id() {
        let first = id_beginning_with("abcdef011");
        let second = id_beginning_with("abcdef012");
        // An id that is listed twice is still one id.
        let ids = [first, second, first, second];

        assert_eq!(pick("ABCDEF012", ids), Ok(second));
        assert_eq!(pick("abcdef01", ids), Err(Exit::Usage));
        assert_eq!(pick("abcdef02", ids), Err(Exit::NotFound));
    }

    #[test]
    fn too_few_digits_are_refused() {
        assert_eq!(Prefix::parse("abcdef0"), None);
        assert_eq!(
            Prefix::parse_long("0123456789abcde"),
            Err(ParseError::IdPrefix)
        );
        assert!(Prefix::parse_long("0123456789abcdef").is_ok());
    }

    #[test]
    fn other_letters_than_hex_digits_are_refused() {
        assert_eq!(Prefix::parse("abcdefgh"), None);
    }
}
