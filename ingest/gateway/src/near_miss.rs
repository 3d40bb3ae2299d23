//! Recognizes findings that a mistake in the settings keeps from causing a ban. Such a source would
//! otherwise look quiet, or even busy and healthy.

use cybermesh_proto::message::pb::event::v1::Event;

use crate::rules::MappingRules;
use crate::texts::label;

/// The reason for filtering a line that a pattern would match without its anchor.
pub(crate) const TAIL_MATCHES: &str = "a pattern matches only the end of the line";

/// Returns the advice for such a line. It doesn't quote the line, which may be secret.
pub(crate) fn of_tail(rules: &MappingRules) -> String {
    let hint = rules.form_hint.as_deref();
    let hint = hint.unwrap_or("let it cover the start too, such as the timestamp");
    format!("{TAIL_MATCHES}; {hint}")
}

/// Returns the mistake for which the built-in policies ignore an event.
pub(crate) fn of_event(rules: &MappingRules, event: &Event) -> Option<String> {
    match rules.preset? {
        "suricata" if label(event, "handshake") == "unconfirmed" => Some(
            "most alerts don't prove a TCP handshake, so they can't block; load deploy/suricata/cybermesh.rules in Suricata".into(),
        ),
        "fail2ban" if label(event, "trusted") != "true" => {
            let jail = label(event, "jail");
            let trusted = rules.trusted_jails.iter().find(|name| is_misspelling(name, jail))?;
            Some(format!("the log has the jail {jail}, but the source trusts {trusted}; correct trust_jails or --trust-jail"))
        }
        _ => None,
    }
}

/// Names that differ in their digits, such as `web1` and `web2`, are different jails.
fn is_misspelling(written: &str, actual: &str) -> bool {
    let parts = |name: &str| -> (String, String) {
        let name = name.to_lowercase();
        let kept = name.chars().filter(char::is_ascii_alphanumeric);
        kept.partition(char::is_ascii_digit)
    };
    let ((digits, letters), (actual_digits, actual_letters)) = (parts(written), parts(actual));
    digits == actual_digits && strsim::osa_distance(&letters, &actual_letters) <= 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jail_is_misspelt_by_punctuation_case_or_one_letter() {
        for written in ["nginx_login", "Nginx-Login", "nginx-logins", "ngnix-login"] {
            assert!(is_misspelling(written, "nginx-login"), "{written}");
        }
        for written in ["nginx-login2", "postfix-login", "nginx"] {
            assert!(!is_misspelling(written, "nginx-login"), "{written}");
        }
    }
}
