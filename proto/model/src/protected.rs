//! The subjects that no rule may deny or quarantine.
//!
//! Protection covers every validator, the subjects that a policy lists as `protected`, very wide
//! prefixes and special-purpose addresses. An address or prefix that overlaps a listed or
//! special-purpose range is also protected.
//!
//! IPv6 has four embeddings of IPv4: mapped (`::ffff:0:0/96`), compatible (`::/96`), NAT64
//! (`64:ff9b::/96`) and 6to4 (`2002::/16`). A prefix inside one embedding is compared in all four,
//! so a different notation cannot evade the protection. A 6to4 prefix longer than /48 counts as the
//! single IPv4 address that it belongs to.

use crate::subject::{Kind, Net, Subject};

/// IPv4 prefixes shorter than this length are protected.
const IPV4_LENGTH_MIN: u8 = 8;
/// IPv6 prefixes shorter than this length are protected. Threat feeds list whole allocations, such
/// as a /29.
const IPV6_LENGTH_MIN: u8 = 24;

/// The unspecified, loopback, link-local, multicast and broadcast addresses.
const ALWAYS: [&str; 9] = [
    "0.0.0.0/32",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "224.0.0.0/4",
    "255.255.255.255/32",
    "::/128",
    "::1/128",
    "fe80::/10",
    "ff00::/8",
];

/// The mapped, compatible, NAT64 and 6to4 embeddings.
const EMBEDDINGS: [Embedding; 4] = [
    Embedding {
        bits: 0xffff << 32,
        length: 96,
    },
    Embedding {
        bits: 0,
        length: 96,
    },
    Embedding {
        bits: 0x0064_ff9b << 96,
        length: 96,
    },
    Embedding {
        bits: 0x2002 << 112,
        length: 16,
    },
];

/// An IPv6 prefix that is followed by an embedded IPv4 address.
struct Embedding {
    bits: u128,
    length: u8,
}

/// An IPv4 prefix.
#[derive(Clone, Copy)]
struct Net4 {
    bits: u32,
    length: u8,
}

/// The protected subjects of a chain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Protected {
    /// The protected prefixes, sorted and disjoint.
    nets: Vec<Net>,
    /// The protected subjects that are not addresses, sorted.
    exact: Vec<Subject>,
}

impl Protected {
    /// Combines a list with the addresses that every chain protects.
    #[must_use]
    pub fn new(listed: impl IntoIterator<Item = Subject>) -> Self {
        let always = ALWAYS
            .iter()
            .filter_map(|text| Subject::parse("cidr", text));
        Self::of(listed.into_iter().chain(always).collect())
    }

    /// Indexes a list of subjects.
    pub fn of(subjects: Vec<Subject>) -> Self {
        let mut nets = Vec::new();
        let mut exact = Vec::new();
        for subject in subjects {
            match subject.net() {
                Some(net) => nets.extend(equivalents(net)),
                None => exact.push(subject),
            }
        }

        nets.sort_unstable();
        // A prefix sorts before its subnets, so only the last retained prefix can contain the next
        // prefix.
        nets.dedup_by(|next, kept| next.overlaps(*kept));
        exact.sort_unstable();
        Self { nets, exact }
    }

    /// Returns whether the subject is protected.
    #[must_use]
    pub fn covers(&self, subject: &Subject) -> bool {
        subject.kind() == Kind::Validator
            || is_wider(subject, IPV4_LENGTH_MIN, IPV6_LENGTH_MIN)
            || self.lists(subject)
    }

    /// Returns whether the subject is in the list, or shares an address or a name with an entry.
    pub fn lists(&self, subject: &Subject) -> bool {
        match subject.net() {
            Some(net) => equivalents(net).into_iter().any(|net| self.overlaps(net)),
            None if subject.is_wildcard() => {
                self.exact.iter().any(|listed| listed.overlaps(subject))
            }
            None => {
                self.exact.binary_search(subject).is_ok()
                    || subject
                        .wildcards()
                        .any(|wildcard| self.exact.binary_search(&wildcard).is_ok())
            }
        }
    }

    fn overlaps(&self, net: Net) -> bool {
        let last = Net::new(net.last(), 128);
        // The prefixes are disjoint, so it is enough to test the last prefix that starts before
        // `net` ends.
        let begun = self.nets.partition_point(|kept| *kept <= last);
        begun
            .checked_sub(1)
            .and_then(|at| self.nets.get(at))
            .is_some_and(|kept| kept.overlaps(net))
    }
}

impl Embedding {
    fn net(&self) -> Net {
        Net::new(self.bits, self.length)
    }

    /// Returns the embedded IPv4 prefix if `net` is inside this embedding.
    fn ipv4(&self, net: Net) -> Option<Net4> {
        let inside = net.length >= self.length && self.net().overlaps(net);
        let bits =
            u32::try_from(net.bits.checked_shl(self.length.into())?.checked_shr(96)?).ok()?;
        inside.then_some(Net4 {
            bits,
            length: net.length.saturating_sub(self.length).min(32),
        })
    }

    fn embed(&self, ipv4: Net4) -> Net {
        let shift = 96_u32.saturating_sub(self.length.into());
        let bits = self.bits | u128::from(ipv4.bits).checked_shl(shift).unwrap_or(0);
        Net::new(bits, ipv4.length.saturating_add(self.length))
    }
}

fn ipv4(net: Net) -> Option<Net4> {
    EMBEDDINGS.iter().find_map(|embedding| embedding.ipv4(net))
}

/// Returns an IPv4 prefix in all four embeddings, or any other prefix unchanged.
fn equivalents(net: Net) -> Vec<Net> {
    ipv4(net).map_or_else(
        || vec![net],
        |ipv4| {
            EMBEDDINGS
                .iter()
                .map(|embedding| embedding.embed(ipv4))
                .collect()
        },
    )
}

/// Returns the length of an IPv4 prefix, in any of its notations.
pub fn ipv4_length(net: Net) -> Option<u8> {
    ipv4(net).map(|ipv4| ipv4.length)
}

/// Returns whether a subject is a prefix that is shorter than these lengths, in any of its
/// notations.
pub fn is_wider(subject: &Subject, ipv4_length: u8, ipv6_length: u8) -> bool {
    let is_wide = |net: Net| {
        net.length < ipv6_length || ipv4(net).is_some_and(|ipv4| ipv4.length < ipv4_length)
    };
    subject.kind() == Kind::Cidr && subject.net().is_some_and(is_wide)
}

/// Returns whether a subject is too wide for an automatic rule: a wildcard, or a prefix shorter
/// than /24, or /64 in IPv6.
pub fn is_wide(subject: &Subject) -> bool {
    is_wider(subject, 24, 64) || subject.is_wildcard()
}

/// Returns the /48 around an IPv6 subject. Behind NAT64, all of IPv4 lies in one /48, so these
/// addresses have none.
pub fn site_of(subject: &Subject) -> Option<Subject> {
    let net = subject.net()?;
    if EMBEDDINGS
        .iter()
        .any(|embedding| embedding.length == 96 && embedding.ipv4(net).is_some())
    {
        return None;
    }
    Subject::of(Net::new(net.bits, net.length.min(48)))
}
