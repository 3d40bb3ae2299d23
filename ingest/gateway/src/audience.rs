//! Decides whether any policy can make a rule from a source's events, before the source has one.
//!
//! The answer rests on what the settings fix, such as the type, constant labels and the key's
//! groups. Anything that a record can choose counts as possible, so a source is only reported if
//! none of its events can ever match.

use cybermesh_model::condition::{Facts, Likeness, Node, NumberField, Operand, TextField, trees};
use cybermesh_model::policy::Clause;
use cybermesh_model::rows::Terms;
use cybermesh_producer::submitter::StreamState;
use cybermesh_proto::Kid;
use cybermesh_proto::event::Demand;
use cybermesh_proto::event_type::{PROPOSAL, is_covered, is_evidence, is_exempt};
use cybermesh_proto::genesis::{Reach, Role};
use cybermesh_proto::message::pb::event::v1::{Event, Label};

use crate::geo::GEO_LABELS;
use crate::rules::{Field, MappingRules, Preset};
use crate::source::Reported;

/// What the policies make of a source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Audience {
    /// An enabled policy can make or propose a rule.
    Acting,
    /// The source is for evidence, commands or forwarding, or only a shadow policy reads it.
    Passive,
    /// Nothing acts on the source.
    Nobody { cause: String, remedy: String },
}

/// Judges a source by the proven state of its key.
pub(crate) fn audience(source: &Reported, tenant: &str, kid: Kid, state: &StreamState) -> Audience {
    let profile = Profile::new(source, tenant, state);
    let needs_no_policy = |kind: &String| is_evidence(kind) || is_exempt(kind) || kind == PROPOSAL;
    if !source.is_for_bans || profile.types.iter().all(needs_no_policy) {
        return Audience::Passive;
    }
    if let [only] = profile.types.as_slice()
        && !only.ends_with('*')
        && !state.terms.allows(only)
    {
        return Audience::Nobody {
            cause: format!("the key may not sign {only}"),
            remedy: format!("allow it with `{} --type {only}`", amend(kid, &state.terms)),
        };
    }

    let mut has_shadow = false;
    for running in &state.policies.policies {
        if running
            .policy()
            .clauses
            .iter()
            .any(|clause| profile.may_fire(clause))
        {
            if running.is_enabled() {
                return Audience::Acting;
            }
            has_shadow = true;
        }
    }
    if has_shadow {
        Audience::Passive
    } else {
        explain(&profile, kid, state)
    }
}

fn explain(profile: &Profile<'_>, kid: Kid, state: &StreamState) -> Audience {
    let Some(preset) = profile.preset else {
        return Audience::Nobody {
            cause: "no enabled policy can match its type and labels with the key's groups".into(),
            remedy: "add one with `cybermesh policy add FILE`, or give the source bans = false"
                .into(),
        };
    };

    let mut steps = Vec::new();
    let mut names = state
        .policies
        .policies
        .iter()
        .map(|running| &running.policy().id.name);
    if !names.any(|name| name.as_str() == preset) {
        steps.push((
            format!("the policy {preset} is missing or disabled"),
            format!("run `cybermesh policy add {preset}`"),
        ));
    }
    if state
        .terms
        .groups
        .iter()
        .all(|group| group.as_str() != preset)
    {
        let remedy = if state.role == Role::Host {
            format!("enrol the host again with a ticket that has --detect {preset}")
        } else {
            format!(
                "add the group with `{} --group {preset}`",
                amend(kid, &state.terms)
            )
        };
        steps.push((format!("the key is not in the group {preset}"), remedy));
    }
    if preset == "fail2ban" && !source_trusts_jails(profile.rules) {
        steps.push((
            "no jail is trusted".into(),
            "name your jails with --trust-jail or trust_jails".into(),
        ));
    }
    if steps.is_empty() {
        steps.push((
            "no clause of an enabled policy can match its type and labels".into(),
            "try your policy with `cybermesh gateway check --policies-of`".into(),
        ));
    }

    let (causes, remedies): (Vec<_>, Vec<_>) = steps.into_iter().unzip();
    Audience::Nobody {
        cause: causes.join(", and "),
        remedy: remedies.join(", and "),
    }
}

/// Returns the command that keeps a key's terms, because `--amend` replaces all of them.
fn amend(kid: Kid, terms: &Terms) -> String {
    let mut command = format!("cybermesh key register --amend {kid}");
    command.extend(
        terms
            .types
            .iter()
            .map(|pattern| format!(" --type '{pattern}'")),
    );
    command += &format!(" --standing-bp {}", terms.standing_bp);
    if terms.demand == Demand::Ed25519 {
        command += " --ed25519-only";
    }
    if terms.reach == Reach::AllTenants {
        command += " --all-tenants";
    }
    command.extend(terms.groups.iter().map(|group| format!(" --group {group}")));
    command
}

/// What all events of a source have in common.
struct Profile<'a> {
    /// The preset, if it has a policy of its own.
    preset: Option<&'static str>,
    /// The patterns of the possible types.
    types: Vec<String>,
    /// The rules, if they name all labels that an event can have.
    rules: Option<&'a MappingRules>,
    /// An event with the constant fields and labels.
    constants: Event,
    state: &'a StreamState,
}

impl<'a> Profile<'a> {
    fn new(source: &'a Reported, tenant: &str, state: &'a StreamState) -> Self {
        let rules = source.mapping.as_ref().map(|mapping| &*mapping.rules);
        let constant = |text: String| Some(text).filter(|text| !text.contains("${"));
        let event_type = rules
            .and_then(|rules| rules.event.get(&Field::Type))
            .and_then(|template| constant(template.to_string()));

        let mut labels = Vec::new();
        for (name, template) in rules.iter().flat_map(|rules| &rules.labels) {
            // Without a trusted jail, the stage `recidive` still gives proposals, but nobody runs
            // fail2ban for those alone.
            let value = match (rules.and_then(|rules| rules.preset), name.as_str()) {
                (Some("fail2ban"), "stage") if !source_trusts_jails(rules) => Some("ban".into()),
                _ => constant(template.to_string()),
            };
            let name = name.clone();
            labels.extend(value.map(|value| Label { name, value }));
        }

        Self {
            preset: rules
                .and_then(|rules| rules.preset)
                .filter(|name| Preset::has_policy(name)),
            types: event_type
                .clone()
                .map_or_else(|| source.types.clone(), |only| vec![only]),
            rules: rules.filter(|rules| rules.event_types.is_none() && rules.schema.is_none()),
            constants: Event {
                r#type: event_type.unwrap_or_default(),
                tenant: tenant.into(),
                labels,
                ..Event::default()
            },
            state,
        }
    }

    fn may_fire(&self, clause: &Clause) -> bool {
        // A preset's own policy ignores most of its findings, which then add nothing to the score.
        let counts_events = clause.action.has_trigger()
            && !clause.counts_offers()
            && !(self.preset.is_some() && clause.reads_score());
        counts_events
            && trees(&clause.condition.0).all(|tree| self.may_be(true, tree))
            && clause
                .require
                .as_ref()
                .is_none_or(|require| trees(&require.0).any(|tree| self.may_be(false, tree)))
    }

    fn may_be(&self, value: bool, (root, below): (&Node, &[Node])) -> bool {
        match (root, value) {
            (Node::All(_), true) | (Node::Any(_), false) => {
                trees(below).all(|tree| self.may_be(value, tree))
            }
            (Node::All(_) | Node::Any(_), _) => trees(below).any(|tree| self.may_be(value, tree)),
            (Node::Not(_), _) => trees(below).any(|tree| self.may_be(!value, tree)),
            _ => self.known_value(root).is_none_or(|known| known == value),
        }
    }

    /// Returns the value of a test, if it is the same for all events.
    fn known_value(&self, test: &Node) -> Option<bool> {
        const TYPE: Operand = Operand::Field(TextField::Type);
        let may_have = |kind: &String| is_covered(self.types.iter().map(String::as_str), kind);
        let is_constant = match test {
            Node::Text((TYPE, Likeness::Equal, Operand::Literal(kind))) if !may_have(kind) => {
                return Some(false);
            }
            Node::OneOf((TYPE, kinds)) if !kinds.iter().any(may_have) => return Some(false),
            Node::Text((left, _, right)) => self.is_constant(left) && self.is_constant(right),
            Node::OneOf((operand, _)) => self.is_constant(operand),
            Node::Group(_) | Node::Number((NumberField::Standing, ..)) => true,
            _ => false,
        };

        let StreamState { owner, terms, .. } = self.state;
        let facts = Facts::new(
            &self.constants,
            None,
            owner,
            &terms.groups,
            terms.standing_bp,
        );
        is_constant.then(|| facts.meet((test, &[])))
    }

    fn is_constant(&self, operand: &Operand) -> bool {
        match operand {
            Operand::Literal(_) | Operand::Field(TextField::Tenant | TextField::Producer) => true,
            Operand::Field(TextField::Type) => !self.constants.r#type.is_empty(),
            Operand::Field(_) => false,
            Operand::Label(name) => self.rules.is_some_and(|rules| {
                let is_never_set =
                    !rules.labels.contains_key(name) && !GEO_LABELS.contains(&name.as_str());
                is_never_set
                    || self
                        .constants
                        .labels
                        .iter()
                        .any(|label| label.name == *name)
            }),
        }
    }
}

fn source_trusts_jails(rules: Option<&MappingRules>) -> bool {
    rules.is_some_and(|rules| rules.labels.contains_key("trusted"))
}
