//! Tests that an invalid configuration is refused with its reason.

use cybermesh_gateway::{PRESETS, Settings, ShortOptions};

use crate::records::{EVENT, labels, only_event, parse};

#[test]
fn invalid_mapping_is_refused_with_its_reason() {
    let many_labels = ('a'..='q')
        .map(|name| format!("\n{name} = 1"))
        .collect::<String>();
    for (top, source, why) in [
        (
            "",
            "[source.event]\ntype = 'A.B.v1'".to_owned(),
            "entity_kind has no value",
        ),
        (
            "",
            format!("{EVENT}sevrity_id = 1"),
            "unknown variant `sevrity_id`",
        ),
        (
            "",
            format!("{EVENT}title = '${{item}}'"),
            "unknown variable `item`",
        ),
        (
            "",
            format!("when = 'event.a'\n{EVENT}"),
            "unknown variable `event`",
        ),
        ("", format!("patterns = ['(']\n{EVENT}"), "`patterns`: "),
        (
            "",
            format!("{EVENT}[source.labels]\nUser = 'a'"),
            "the label User needs a name",
        ),
        (
            "",
            format!("{EVENT}[source.labels]{many_labels}"),
            "at most 16",
        ),
        (
            "",
            "preset = 'snort'".to_owned(),
            "choose one of suricata, ",
        ),
        (
            "time_zone = 'UTC+1'",
            EVENT.to_owned(),
            "no time zone UTC+1",
        ),
        (
            "linger_ms = 5001",
            EVENT.to_owned(),
            "lingers for at most 5000 ms",
        ),
        (
            "home_networks = ['lan']",
            EVENT.to_owned(),
            "`home_networks` has lan",
        ),
    ] {
        let refusal = parse(top, &source).unwrap_err();
        assert!(refusal.note.contains(why), "{source}: {refusal}");
    }
}

#[test]
fn linger_comes_from_the_file_or_from_the_option() {
    let options = ShortOptions {
        linger_ms: "7".parse().unwrap(),
        ..ShortOptions::default()
    };
    let of_option = Settings::from_presets("n", "t", &options, &[("sshd", "auth.log")]).unwrap();
    let of_file = |top| {
        Settings::parse(&format!(
            "network = 'n'\ntenant = 't'\n{top}\n[[source]]\nfile = 'log'\nnumber = 1\npreset = 'sshd'"
        ))
    };
    let all = [
        of_option,
        of_file("linger_ms = 0").unwrap(),
        of_file("").unwrap(),
    ];
    assert_eq!(
        all.map(|settings| settings.linger_ms.period().as_millis()),
        [7, 0, 250]
    );
}

#[test]
fn keys_of_a_source_override_its_preset() {
    let source = "preset = 'fail2ban'\n[source.event]\nseverity_id = 1\n[source.labels]\njail = ''\nsite = 'edge'";
    let line = "2026-09-21 14:13:20,000 fail2ban.actions [7]: NOTICE  [dovecot] Ban 203.0.113.7";
    let event = only_event(&parse("", source).unwrap(), line);
    assert_eq!(
        (event.r#type.as_str(), event.severity_id),
        ("Ban.Requested.v1", 1)
    );
    let labels = labels(&event);
    assert!(
        labels.contains("detector=fail2ban")
            && labels.contains("site=edge")
            && !labels.contains("jail"),
        "{labels}"
    );
}

#[test]
fn options_of_all_detectors_fit_into_one_gateway() {
    let names = PRESETS
        .iter()
        .map(|preset| preset.name)
        .filter(|name| *name != "cloudevents");
    let sources: Vec<_> = names.map(|name| (name, name)).collect();
    assert_eq!(
        Settings::from_presets("n", "t", &Default::default(), &sources)
            .unwrap()
            .direct
            .len(),
        8
    );
}

#[test]
fn limit_of_64_streams_applies_to_each_key() {
    let with = |last_key: &str| {
        let sockets: String = (0..65)
            .map(|number| format!("[[source]]\nsocket = '{number}'\nnumber = {number}\n"))
            .collect();
        Settings::parse(&format!("network = 'n'\ntenant = 't'\n{sockets}{last_key}"))
    };
    assert!(with("").unwrap_err().note.contains("64 streams"));
    assert!(with("key = 'other.key'").is_ok());
}

#[test]
fn invalid_topics_are_refused() {
    let source = |topic: &str, number: u32| {
        format!("[[source]]\ntopic = '{topic}'\nnumber = {number}\npreset = 'ocsf'\n")
    };
    for (sources, why) in [
        (source("ai.evidence.v1", 0), "signed already"),
        (source("a", 0) + &source("b", 0), "a and b have the same"),
        (source("a", 0) + &source("a", 1), "same topic"),
    ] {
        let refusal =
            Settings::parse(&format!("network = 'n'\ntenant = 't'\n{sources}")).unwrap_err();
        assert!(refusal.note.contains(why), "{sources}: {refusal}");
    }
}

#[test]
fn invalid_source_is_refused_without_quoting_a_password() {
    let (redis, listen) = ("redis = 'redis://:secret@bus'", "listen = '127.0.0.1:1'");
    for (top, source, why) in [
        ("", "redis = 'in'", "needs `redis`"),
        (
            "redis = 'http://:secret@bus'",
            "redis = 'in'",
            "must begin with redis://",
        ),
        ("", redis, "names the stream"),
        ("redis = 'redis://:secret@bus", "redis = 'in'", "line 3"),
        (redis, "redis = 'in'\ntopic = 'in'", "exactly one of"),
        ("", "http = '/in'", "source /in needs `listen = "),
        (listen, "http = 'in'", "begins with /"),
        (
            listen,
            "http = '/in'\nbegin = 'oldest'",
            "`begin` does not apply",
        ),
        (
            "",
            "file = 'log'\ntoken_file = 'token'",
            "`token_file` applies only",
        ),
        ("", "file = 'log'\ntrust_writers = true", "only to a topic"),
        ("", "socket = 'sign'", "has no mapping"),
    ] {
        let text = format!(
            "network = 'n'\ntenant = 't'\n{top}\n[[source]]\nnumber = 0\npreset = 'ocsf'\n{source}"
        );
        let refusal = Settings::parse(&text).unwrap_err();
        assert!(
            refusal.note.contains(why) && !refusal.note.contains("secret"),
            "{text}: {refusal}"
        );
    }
}
