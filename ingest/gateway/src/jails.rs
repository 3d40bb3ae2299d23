//! Says which jails of fail2ban block on all hosts, and words the warnings about the others.
//!
//! The policy `fail2ban` blocks for the bans of a few safe jails, and for each ban with the label `trusted`. The owner of
//! a gateway chooses the jails that get this label, because only the owner knows what a home-made jail matches.

use cybermesh_mapping::Template;
use cybermesh_proto::message::pb::event::v1::Event;

use crate::texts::label;

/// The jails that the built-in policy acts on without the label. A test compares this list with the policy.
pub const KNOWN_JAILS: [&str; 5] =
    ["nginx-login", "postfix-sasl", "dovecot", "apache-shellshock", "recidive"];
/// A process remembers 256 jails, several times as many as fail2ban ships.
pub(crate) const JAILS_MAX: usize = 256;

/// Returns the template of the label `trusted`.
pub(crate) fn trust_template(jails: &[String]) -> Result<Template, String> {
    for jail in jails {
        let is_plain = jail.chars().all(|next| next.is_ascii_alphanumeric() || "-_.:@+".contains(next));
        if jail.is_empty() || !is_plain {
            return Err(format!("`{jail}` is no jail's name; write it as `fail2ban-client status` shows it"));
        }
    }
    let text = format!(r#"${{record.jail in {jails:?} ? "true" : ""}}"#);
    Template::parse(&text).map_err(|error| error.to_string())
}

/// Returns the warning for a trusted jail with which an attacker can get an innocent address blocked.
pub(crate) fn risk_of_trust(jail: &str) -> Option<String> {
    let (risk, remedy) = match jail {
        "sshd" => (FRAMING, "read sshd's own log with --sshd instead"),
        "nginx-http-auth" => {
            (FRAMING, "use the jail nginx-login of docs/guides/web-and-mail.md instead, and --sshd for SSH")
        }
        "recidive" => (
            "it counts the bans of all jails, also of those that a client can mislead",
            "trust single jails instead",
        ),
        _ => return None,
    };
    Some(format!("the jail {jail} is trusted, but {risk}; {remedy}"))
}

const FRAMING: &str = "a client can make it ban any address, which all hosts then block";

/// Returns the jail of a ban that the built-in policy ignores.
pub(crate) fn untrusted_jail(event: &Event) -> Option<&str> {
    let is_ban = label(event, "detector") == "fail2ban" && label(event, "stage") == "ban";
    let jail = label(event, "jail");
    let is_trusted = label(event, "trusted") == "true" || KNOWN_JAILS.contains(&jail);
    if is_ban && !is_trusted { Some(jail) } else { None }
}

/// Says how the owner gets the attackers of an untrusted jail blocked.
#[must_use]
pub fn jail_remedy(jail: &str) -> String {
    match jail {
        "sshd" => "add --sshd, which is safer than --trust-jail sshd".to_owned(),
        "nginx-http-auth" => {
            "use the jail nginx-login of docs/guides/web-and-mail.md, which is safer than --trust-jail nginx-http-auth"
                .to_owned()
        }
        _ => format!("add --trust-jail {jail}"),
    }
}
