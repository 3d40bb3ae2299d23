//! Says which jails of fail2ban block on all hosts, and words the warnings about the others.
//!
//! The policy `fail2ban` counts only failures and bans with the label `trusted`. The owner of a
//! gateway chooses the jails that get this label, because a jail's name says nothing about what its
//! filter matches.

use cybermesh_mapping::Template;
use cybermesh_proto::Refusal;
use cybermesh_proto::message::pb::event::v1::Event;

use crate::bad_setting;
use crate::texts::label;

/// A process remembers 256 jails, several times as many as fail2ban ships.
pub(crate) const JAILS_MAX: usize = 256;

/// Returns the template of the label `trusted`.
pub(crate) fn trust_template(jails: &[String]) -> Result<Template, Refusal> {
    for jail in jails {
        if !is_plain(jail) {
            return Err(bad_setting(format!(
                "`{jail}` is no jail's name; write it as `fail2ban-client status` shows it"
            )));
        }
    }
    let text = format!(r#"${{record.jail in {jails:?} ? "true" : ""}}"#);
    Template::parse(&text).map_err(bad_setting)
}

fn is_plain(jail: &str) -> bool {
    !jail.is_empty()
        && jail
            .chars()
            .all(|next| next.is_ascii_alphanumeric() || "-_.:@+".contains(next))
}

/// Returns whether a jail watches sshd. Old versions of fail2ban call it `ssh` or `ssh-iptables`.
pub(crate) fn watches_sshd(jail: &str) -> bool {
    jail.starts_with("ssh")
}

/// The reason not to trust a jail, and a better way to block its attackers.
struct Risk {
    danger: &'static str,
    remedy: &'static str,
}

/// Returns the risk of one of the jails that fail2ban ships. A jail that is not listed here can
/// still have one.
fn known_risk(jail: &str) -> Option<Risk> {
    const FRAMING: &str = "a client can make it ban any address, which all hosts then block";
    const LOCAL: &str = "leave its bans to the host's own fail2ban";

    let (danger, remedy) = match jail {
        _ if watches_sshd(jail) => (FRAMING, "read sshd's own log with --sshd"),
        "nginx-http-auth" => (
            FRAMING,
            "use the jail nginx-login of docs/guides/web-and-mail.md, and --sshd for SSH",
        ),
        "postfix-sasl" => (
            FRAMING,
            "use the jail postfix-login of docs/guides/web-and-mail.md",
        ),
        "dovecot" => (
            "it counts a wrong password up to twice, also one that Postfix has logged",
            "use the jail dovecot-login of docs/guides/web-and-mail.md",
        ),
        "recidive" => (
            "it counts the bans of all jails, also of those that a client can mislead",
            "trust single jails",
        ),
        "asterisk" | "freeswitch" | "named-refused" | "named-refused-udp" | "nsd" => {
            ("it reads UDP, whose sender can forge any address", LOCAL)
        }
        "apache-auth" => ("a foreign page can make each of its visitors match", LOCAL),
        "nginx-limit-req" | "postfix" | "postfix-rbl" => ("honest clients match it too", LOCAL),
        _ => return None,
    };
    Some(Risk { danger, remedy })
}

/// Returns the warning for a trusted jail with which an innocent address can get blocked.
pub(crate) fn risk_of_trust(jail: &str) -> Option<String> {
    let Risk { danger, remedy } = known_risk(jail)?;
    Some(format!(
        "the jail {jail} is trusted, but {danger}; {remedy} instead"
    ))
}

/// Returns the jail of a ban that the built-in policy ignores.
pub(crate) fn untrusted_jail(event: &Event) -> Option<&str> {
    let is_ban = label(event, "detector") == "fail2ban" && label(event, "stage") == "ban";
    if is_ban && label(event, "trusted") != "true" {
        Some(label(event, "jail"))
    } else {
        None
    }
}

/// Says how the owner gets the attackers of an untrusted jail blocked.
#[must_use]
pub fn jail_remedy(jail: &str) -> String {
    match known_risk(jail) {
        Some(Risk { remedy, .. }) => format!("{remedy}, which is safer than --trust-jail NAME"),
        None if is_plain(jail) => {
            format!(
                "add --trust-jail {jail}, if no client can make it ban another address; with --config, use trust_jails"
            )
        }
        // People paste this advice into a shell.
        None => "give the jail a name of letters, digits and `-`, for --trust-jail NAME".to_owned(),
    }
}
