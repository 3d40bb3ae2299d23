//! Every mistake has a position and a remedy. In each case, `▶` marks the expected position.

use cybermesh_policy::{FILE_BYTES_MAX, compile, parse};

use crate::file;

fn assert_refused(cases: impl IntoIterator<Item = (String, &'static str)>) {
    let mut wrong = Vec::new();
    for (marked, words) in cases {
        let before = marked.split_once('▶').unwrap().0;
        let place = (before.split('\n').count(), before.rsplit('\n').next().unwrap().chars().count() + 1);
        match parse(&marked.replace('▶', "")) {
            Err(error) if (error.line, error.column) == place && error.message.contains(words) => {}
            other => wrong.push(format!("{marked}expected {place:?} {words}, got {:?}", other.err())),
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}

#[test]
fn wrong_field_or_form_names_its_place_and_a_remedy() {
    let cases = [
        ("▶never_blocks: []", "did you mean `never_block`?"),
        ("▶name: b", "appears twice"),
        ("weight: ▶heavy", "no whole number"),
        ("weight: ▶300", "too large"),
        ("weight: ▶0", "between 1 and 100"),
        ("weight: ▶[1]", "not a list"),
        ("score: ▶off", "remove `score`"),
        ("score: ▶{deny: 7000, lift: 5000, ttl: 1h}", "`condition: subject.score >= 8000"),
        ("protected: ▶[10.0.0.1]", "only a policy of `*`"),
        ("propose_if: ▶producer.conduc < 1", "did you mean `producer.conduct`?"),
        ("rules: [▶{name: a, condition: true}]", "`action` is missing"),
        ("never_block: ▶10.0.0.0/8", "expected a list"),
        ("never_block: [10.0.0.1, ▶10.0.0.0/33]", "a prefix such as"),
        ("never_block: [{▶usr: a}]", "did you mean `user`?"),
        ("never_block: [{host: ▶a b}]", "no valid host"),
        ("rules: [▶a]", "expected fields"),
        ("quotas: [{per: producer, ▶cpu: 1}]", "producers run elsewhere"),
        ("quotas: [{per: producer, ▶cpu_seconds_per_hour: 1}]", "producers run elsewhere"),
        ("quotas: [{per: producer, ▶memory: 1}]", "producers run elsewhere"),
        ("quotas: [{per: producer, ▶memory_mb: 1}]", "producers run elsewhere"),
        ("quotas: [{per: producer, bytes: ▶5MB/min}]", "5MiB/min"),
        ("quotas: [{per: producer, events: ▶100}]", "100/min"),
        ("quotas: [{per: tenant, events: 1/s}, ▶{per: tenant, events: 1/32d}]", "between 1s and 31d"),
        ("tests: [{event: ▶{type: login, entity_kind: ip, entity_value: a}, expect: reject}]", "type"),
        (
            "tests: ▶[{repeat: 100001, event: {type: A.B.v1, entity_kind: a, entity_value: a}, expect: reject}]",
            "100,000",
        ),
        ("weight: ▶*a", "quotes"),
        ("weight: 1▶: 2", "invalid YAML"),
    ];
    assert_refused(cases.map(|(fields, words)| (file(fields), words)));
    assert_refused([
        ("▶".into(), "empty"),
        ("▶name: a".into(), "policy"),
        ("\u{feff}\npolicy: ▶1".into(), "expected fields"),
        (file("weight: 1") + "---\n▶policy: {}", "one policy"),
    ]);
}

#[test]
fn broken_bound_of_a_clause_points_at_its_field() {
    let cases = [
        ("action: ▶blok", "did you mean `block`?"),
        ("action: ▶block", "needs `for`"),
        ("action: block, for: 1h, count: ▶1000, within: 1m", "between 1 and 100"),
        ("action: block, for: 1h, count: ▶5", "needs `within`"),
        ("action: block, for: 1h, within: ▶1m", "a `count` above 1"),
        ("action: block, for: ▶[1h, 31d]", "between 1s and 30d"),
        ("action: block, for: 1h, count: 2, within: 1m, distinct: ▶event.layer", "needs a string"),
        ("action: block, for: ▶60", "with a unit"),
        ("action: block, for: ▶99999999999999999d", "with a unit"),
        ("action: reject, for: ▶1h", "only `block`"),
        ("action: count, message: ▶hello", "only `reject`"),
        ("action: ▶deny", "write `block` to block the subject, or `reject` to reject the event"),
        ("require: true, action: ▶deny, for: 1h", "write `block` to block the subject"),
        ("action: reject}, {name: ▶a, condition: true, action: reject", "two clauses"),
    ];
    assert_refused(
        cases.map(|(rest, words)| (file(&format!("rules: [{{name: a, condition: true, {rest}}}]")), words)),
    );
}

#[test]
fn unsupported_cel_says_what_to_write_instead() {
    let cases = [
        ("true && ▶event.severity > 3", "did you mean `event.severity_id`?"),
        ("▶severity_id > 3", "did you mean `event.severity_id`?"),
        ("▶event.entity_value == 'a'", "did you mean `subject.value`?"),
        ("▶event.payload.user == 'a'", "set a label"),
        ("event.title == 'ééé' && ▶event.typ == 'a'", "did you mean `event.type`?"),
        ("▶event.labels.User == 'a'", "lower-case"),
        ("event.labels.port ▶== 22", "a string with a number"),
        ("event.title ▶< 'a'", "cannot compare"),
        ("event.layer ▶< event.tlp", "cannot compare"),
        ("event.layer > ▶0.5", "whole number"),
        ("event.layer ▶+ 1 > 2", "no arithmetic"),
        ("event.title.matches▶('a')", "use `startsWith`"),
        ("event.title.startswith▶('a')", "did you mean `startsWith`?"),
        ("contains▶(event.title, 'a')", "two strings"),
        ("has▶(event.labels.a)", "event.labels.x != \"\""),
        ("producer.groups.exists▶(g, g == 'a')", "no loops"),
        ("event.title ▶in ['a', 1]", "constant strings"),
        ("event.title ▶in producer.groups", "\"name\" in producer.groups"),
        ("subject.within▶(['10.0.0.0/33'])", "no address or prefix"),
        ("event.title == ▶'\\u202e'", "invisible"),
        ("▶event.title", "expected a test"),
        ("event.title == 'é' ▶and true", "invalid CEL"),
        ("event.title ▶= 'a'", "invalid CEL"),
        (r#"'"a" in producer.groups && ▶evnt.type == ''a'''"#, "did you mean"),
        (r#""event.title == \"a\" && ▶evnt.type == 'a'""#, "did you mean"),
        (">-\n    event.title == 'a' &&\n    event.layer > 1 && ▶evnt.type == 'a'", "did you mean"),
        ("|\n    event.title == 'a' &&\n    event.layer > ▶> 1", "invalid CEL"),
    ];
    let rule = |cel| file(&format!("rules:\n- name: a\n  action: reject\n  condition: {cel}"));
    assert_refused(cases.map(|(cel, words)| (rule(cel), words)));
}

#[test]
fn hostile_file_is_refused_without_exhausting_stack_or_memory() {
    let aliases = "a: &a [x, x]\nb: &b [*a, *a]\nc: [*b, *b]";
    for (text, words) in [
        ("#".repeat(FILE_BYTES_MAX + 1), "1 MiB"),
        (aliases.into(), "aliases"),
        (file("weight: !!int 1"), "tags"),
        ("- ".repeat(100_000), "nested"),
        ("[".repeat(100_000), ""),
        (file("\"\\e[2J\": 1"), "` [2J`"),
    ] {
        let error = parse(&text).unwrap_err();
        assert!(error.message.contains(words), "{error}");
    }
}

#[test]
fn hostile_condition_is_refused_without_exhausting_the_stack() {
    let nested = |open: &str, close: &str, levels| open.repeat(levels) + "true" + &close.repeat(levels);
    for (open, close) in
        [("(", ")"), ("[", "]"), ("f(", ")"), ("", ".a"), ("", "+1"), ("", "==true"), ("true?true:", "")]
    {
        assert!(compile(&nested(open, close, 3000)).is_err(), "{open}{close}");
    }
    assert!(compile(&nested("1+", "", 500_000)).unwrap_err().message.contains("too long"));
    assert!(compile(&nested("!(", ")", 15)).is_ok());
    assert!(compile(&nested("!(", ")", 16)).unwrap_err().message.contains("16 levels"));
    let chain = |tests| {
        file(&format!("quotas: [{{per: tenant, events: 1/s, condition: {}}}]", nested("true && ", "", tests)))
    };
    assert!(parse(&chain(1022)).is_ok());
    assert!(parse(&chain(1023)).unwrap_err().message.contains("1,024 tests"));
}

#[test]
fn reject_ignore_and_quota_cannot_read_the_score_or_the_conduct() {
    for input in ["subject.score", "subject.producers", "producer.conduct"] {
        let cases = [
            format!("rules: [{{name: a, condition: ▶{input} > 1, action: reject}}]"),
            format!("rules: [{{name: a, condition: ▶{input} > 1, action: ignore}}]"),
            format!("quotas: [{{per: tenant, events: 1/s, condition: ▶{input} > 1}}]"),
        ];
        assert_refused(cases.map(|fields| (file(&fields), "cannot read the score")));
    }
}
