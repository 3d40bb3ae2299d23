//! Who speaks: keys of random bytes, with the lengths and shapes of real ones.

use cybermesh_fixtures::fake::bundle;
use cybermesh_proto::Kid;
use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::{Reach, RegisteredKey, Role};
use cybermesh_proto::wire::{List, Text};

/// Somebody with a key.
#[derive(Clone, Debug)]
pub struct Account {
    /// As registered.
    pub key: RegisteredKey,
}

impl Account {
    /// A producer with both halves that may sign everything but what binds others.
    #[must_use]
    pub fn producer(name: &str, tenant: &str) -> Self {
        Self::new(name, tenant, Role::Producer, &["*"])
    }

    /// An analyst.
    #[must_use]
    pub fn analyst(name: &str, tenant: &str) -> Self {
        Self::new(name, tenant, Role::Producer, &["Verdict.*"])
    }

    /// An operator who asks for rules.
    #[must_use]
    pub fn operator(name: &str, tenant: &str) -> Self {
        Self::new(name, tenant, Role::Producer, &["Rule.*"])
    }

    /// Somebody with a key for these types.
    #[must_use]
    pub fn new(name: &str, tenant: &str, role: Role, types: &[&str]) -> Self {
        let types = types.iter().map(|one| Text::new(one).unwrap()).collect();
        Self {
            key: RegisteredKey {
                role,
                bundle: bundle(name),
                tenant: Text::new(tenant).unwrap(),
                subject: Text::new(name).unwrap(),
                types: List::new(types).unwrap(),
                demand: Demand::WholeBundle,
                standing_bp: 10_000,
                reach: Reach::Together,
            },
        }
    }

    /// With another registered standing.
    #[must_use]
    pub fn standing(mut self, bp: u16) -> Self {
        self.key.standing_bp = bp;
        self
    }

    /// Whose word goes alone.
    #[must_use]
    pub fn denies_alone(mut self) -> Self {
        self.key.reach = Reach::Alone;
        self
    }

    /// Who is spared the post-quantum half.
    #[must_use]
    pub fn ed25519_only(mut self) -> Self {
        self.key.demand = Demand::Ed25519;
        self
    }

    /// Its key id.
    #[must_use]
    pub fn kid(&self) -> Kid {
        self.key.bundle.kid()
    }

    /// Its tenant.
    #[must_use]
    pub fn tenant(&self) -> &str {
        self.key.tenant.as_str()
    }
}
