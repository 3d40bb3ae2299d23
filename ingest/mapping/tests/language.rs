//! What the language adds to standard CEL, and its bounds.
//! `tests/conformance/oracle/expressions_test.py` covers the standard.

use std::collections::BTreeMap;

use cybermesh_mapping::{EvalScope, Expression, MappingError, Template, Transforms, Versioned};
use serde_json::{Value, json};

fn with_record<T>(record: &Value, evaluate: impl FnOnce(&EvalScope<'_>) -> T) -> T {
    let home_networks: Vec<_> = ["192.168.0.0/16", "fd00::/8"]
        .iter()
        .flat_map(|text| text.parse())
        .collect();
    evaluate(&EvalScope {
        variables: &[("record", record)],
        home_networks: &home_networks,
    })
}

fn value(cel: &str, record: &Value) -> Result<Option<Value>, MappingError> {
    with_record(record, |scope| Expression::parse(cel)?.value(scope))
}

#[test]
fn missing_value_gives_no_value_and_makes_a_condition_false() {
    let record = json!({ "nothing": null, "list": [null], "text": "a" });
    for cel in [
        "record.absent",
        "record.nothing",
        "record.nothing.inner",
        "record.list[0]",
        "record.list[1]",
        "record.list[-1]",
        "record.?text.inner.deeper",
        "!(record.absent == 1)",
        "[1, record.absent]",
        "record.absent > 1 || false",
        "true ? null : 1",
        "optional.none()",
    ] {
        assert_eq!(value(cel, &record), Ok(None), "{cel}");
        assert_eq!(
            with_record(&record, |scope| Expression::parse(cel)
                .unwrap()
                .holds(scope)),
            Ok(false),
            "{cel}"
        );
    }
}

#[test]
fn additions_to_the_standard_have_their_documented_values() {
    let record = json!({ "nothing": null, "n": 3, "list": [{ "a": 1 }, {}], "map": { "b": 1, "c": 1, "a": 1 } });
    for (cel, expected) in [
        (
            "has(record.nothing) || has(record.absent.inner) || has(record.n.inner)",
            json!(false),
        ),
        (
            "record.absent == null && null == record.nothing && record.n != null",
            json!(true),
        ),
        ("'nothing' in record", json!(false)),
        ("unixMillis('1970-01-02T00:00:00.250Z')", json!(86_400_250)),
        (
            "unixMillis('9999-12-31T23:59:59-01:00')",
            json!(253_402_304_399_000_i64),
        ),
        ("record.absent.orValue(2)", json!(2)),
        ("record.n * 0.5", json!(1.5)),
        ("{'3': 'x'}[record.n] + {3: 'y'}['3']", json!("xy")),
        (
            "record.list.filter(entry, entry.a == 1)",
            json!([{ "a": 1 }]),
        ),
        ("record.map.map(key, key)", json!(["a", "b", "c"])),
        ("{'z': record.n, 'y': 1}.map(key, key)", json!(["y", "z"])),
    ] {
        assert_eq!(value(cel, &record), Ok(Some(expected)), "{cel}");
    }
}

#[test]
fn outside_chooses_the_first_address_beyond_the_home_networks() {
    for (a, b, expected) in [
        (
            Some("192.168.0.5"),
            Some("203.0.113.66"),
            Some("203.0.113.66"),
        ),
        (
            Some("203.0.113.66"),
            Some("192.168.0.5"),
            Some("203.0.113.66"),
        ),
        (
            Some("198.51.100.1"),
            Some("203.0.113.66"),
            Some("198.51.100.1"),
        ),
        (Some("fd00::1"), Some("2001:db8::1"), Some("2001:db8::1")),
        (Some("::ffff:192.168.0.5"), Some("192.168.0.6"), None),
        (None, Some("203.0.113.66"), Some("203.0.113.66")),
        (Some("192.168.0.5"), None, None),
    ] {
        let record = json!({ "a": a, "b": b });
        assert_eq!(
            value("outside(record.a, record.b)", &record),
            Ok(expected.map(Value::from)),
            "{record}"
        );
    }
}

#[test]
fn failure_names_the_expression_and_quotes_nothing_from_the_record() {
    let record = json!({ "text": "secret" });
    for (cel, reason) in [
        ("record.text + 1", "expected a string, but found a number"),
        ("record.text.inner", "expected a map, but found a string"),
        ("int(record.text)", "cannot be read as an int"),
        ("home(record.text)", "cannot be read as an IP address"),
        ("1.0 / 0.0", "divided by zero"),
        ("record.absent || record.text", "expected a bool"),
        ("record.text.inner.orValue(1)", "expected a map"),
    ] {
        let error = value(cel, &record).unwrap_err().to_string();
        assert!(
            error.contains(cel) && error.contains(reason) && !error.contains("secret"),
            "{error}"
        );
    }
}

#[test]
fn mistakes_are_refused_before_the_first_record() {
    let nested = |open: &str, close: &str, count: usize| {
        format!("{}1{}", open.repeat(count), close.repeat(count))
    };
    for (cel, reason) in [
        ("record.a +", "at line 1, column 11"),
        ("recrod.a", "unknown variable `recrod`; use record"),
        ("record.list.map(x, 1) + [x]", "unknown variable `x`"),
        (
            "false && record.a.upper()",
            "no function `.upper` takes 0 arguments",
        ),
        ("size(1, 2)", "no function `size` takes 2 arguments"),
        ("record.a.map(x, x.exists(y, true))", "inside a loop"),
        ("record.a.exists_one(x, true)", "the only loops"),
        ("record.a.matches(record.b)", "constant string"),
        ("record.a.matches('(')", "unclosed group"),
        ("record.a.matches('(a{1000}){1000}')", "size limit"),
        ("{'a': 1, 'a': 2}", "same key twice"),
        ("b'a'", "no bytes"),
        (&format!("'{}'", "a".repeat(4095)), "4096 bytes"),
        (&format!("[{}]", "1,".repeat(257)), "256 tokens"),
        (&nested("(", ")", 2000), "levels deep"),
        (&nested("[", "]", 2000), "levels deep"),
        (&nested("", "+1", 100), "levels deep"),
    ] {
        let error = Expression::parse(cel)
            .and_then(|parsed| parsed.check(&["record"]))
            .unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[test]
fn no_record_takes_more_than_the_budget() {
    let (text, list) = ("a".repeat(1 << 20), vec![""; 20_000]);
    let record = json!({ "text": text, "list": list, "long": vec![0; 200_000] });
    for cel in [
        "record.list.map(x, record.text)",
        "record.list.map(x, record.list)",
        "record.list.map(x, {record.text: 1})",
        "record.list.exists(x, record.text.contains('b'))",
        "record.list.exists(x, record.text.matches('b'))",
        "record.list.exists(x, size(record.text) == 0)",
        "record.list.exists(x, record[?record.text].hasValue())",
        "record.list.exists(x, 'b' in record.list)",
        "record.list.all(x, record.list == record.list)",
        "record.list.join(record.text)",
        "record.text.split('')",
        "record.long.exists(x, false) || true",
        "record.long.filter(x, false).orValue(1)",
    ] {
        let error = value(cel, &record).unwrap_err().to_string();
        assert!(error.contains("more than 100000 steps"), "{error}");
    }
    assert_eq!(
        value(
            "size(record.list.filter(x, x == ''))",
            &json!({ "list": vec![""; 5000] })
        ),
        Ok(Some(5000.into()))
    );
}

#[test]
fn large_result_is_refused_as_a_value_and_cut_as_text() {
    let record = json!({ "fits": "a".repeat(65_536), "text": "€".repeat(30_000) });
    assert_eq!(
        value("record.fits", &record),
        Ok(Some(record["fits"].clone()))
    );
    assert!(
        value("record.fits + 'a'", &record)
            .unwrap_err()
            .to_string()
            .contains("64 KiB")
    );
    let text = with_record(&record, |scope| {
        Template::parse("${record.text}").unwrap().text(scope)
    });
    assert_eq!(text, Ok(Some("€".repeat(65_536 / 3))));
}

#[test]
fn template_keeps_the_type_of_a_lone_expression() {
    let record = json!({ "n": 3, "half": 0.5 });
    for (source, expected) in [
        (json!(7), json!(7)),
        (json!(""), json!("")),
        (json!("a $ {b}"), json!("a $ {b}")),
        (json!("${record.n}"), json!(3)),
        (
            json!("${record.n}${record.half * 2.0} é ${true}"),
            json!("31 é true"),
        ),
        (json!(r#"${{'}': "\"}"}['}']}}"#), json!("\"}}")),
        (json!(r"${r'\'}${'''it's }'''}${'${'}"), json!(r"\it's }${")),
        (json!("${1 // it's }\n}"), json!(1)),
        (json!("a ${record.absent}"), Value::Null),
    ] {
        let template: Template = serde_json::from_value(source.clone()).unwrap();
        let found = with_record(&record, |scope| template.value(scope)).unwrap();
        assert_eq!((json!(found), json!(template)), (expected, source));
    }
}

#[test]
fn template_lists_only_results_that_no_record_can_make_up() {
    for (source, is_listed) in [
        ("x", true),
        ("${{'a': 'x'}[?record.a]}", true),
        ("${record.?a.orValue('x')}", true),
        ("${record.a ? 'x' : record.b}", true),
        ("${record.x}", false),
        ("${{'x': 'a'}[?record.a].orValue(record.a)}", false),
        ("${record.a == 'x' ? record.b : 'y'}", false),
        ("x${record.a}", false),
    ] {
        assert_eq!(
            Template::parse(source).unwrap().lists("x"),
            is_listed,
            "{source}"
        );
    }
}

fn versioned(version: u32, data: Value, labels: &[(&str, &str)]) -> Versioned {
    let labels: BTreeMap<_, _> = labels
        .iter()
        .map(|(name, value)| ((*name).into(), (*value).into()))
        .collect();
    Versioned {
        version,
        data,
        labels,
    }
}

#[test]
fn transforms_chain_up_to_the_wanted_version() {
    let transforms: Transforms = serde_json::from_value(json!([
        { "type": "A.B.v1", "from": 2, "to": 3, "labels": { "user": "${data.user.name}", "old": "${null}" } },
        { "type": "A.B.v1", "from": 1, "to": 2, "payload": "{'user': {'name': data.name}, ?'old': labels.?old}" },
    ]))
    .unwrap();
    let transforms: Transforms = serde_json::from_value(json!(transforms)).unwrap();
    let first = versioned(1, json!({ "name": "eve" }), &[("old", "x"), ("kept", "y")]);
    let data = json!({ "user": { "name": "eve" }, "old": "x" });
    let migrate = |to| transforms.migrate("A.B.v1", first.clone(), to);
    assert_eq!(migrate(1), Ok(first.clone()));
    assert_eq!(
        migrate(2),
        Ok(versioned(2, data.clone(), &[("old", "x"), ("kept", "y")]))
    );
    assert_eq!(
        migrate(3),
        Ok(versioned(3, data, &[("user", "eve"), ("kept", "y")]))
    );
    for (result, reason) in [
        (
            migrate(4),
            "from version 3: no [[transform]] leads from there to version 4",
        ),
        (migrate(0), "from version 1: no [[transform]]"),
        (
            transforms.migrate("C.D.v1", first.clone(), 2),
            "cannot transform C.D.v1",
        ),
        (
            transforms.migrate("A.B.v1", versioned(1, Value::Null, &[]), 2),
            "lacks a value",
        ),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn transforms_that_loop_or_compete_are_refused() {
    let step = |from: u32, to: u32, payload: &str| json!({ "type": "A.B.v1", "from": from, "to": to, "payload": payload });
    for (list, reason) in [
        (json!([step(2, 2, "data")]), "must be higher"),
        (
            json!([step(1, 2, "data"), step(1, 3, "data")]),
            "two transforms",
        ),
        (json!([step(1, 2, "record")]), "use data or labels"),
    ] {
        let error = serde_json::from_value::<Transforms>(list)
            .unwrap_err()
            .to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn prefix_is_at_home_if_it_overlaps_a_home_network() {
    for (a, expected) in [
        ("192.0.0.0/8", true),
        ("192.168.7.0/24", true),
        ("::ffff:192.168.7.0/120", true),
        ("fc00::/7", true),
        ("192.169.0.0/16", false),
    ] {
        assert_eq!(
            value("home(record.a)", &json!({ "a": a })),
            Ok(Some(expected.into())),
            "{a}"
        );
    }
}

#[test]
fn only_a_single_address_is_an_ip() {
    assert_eq!(
        value(
            "['::1', '-', '1.2.3.4/8', 1].filter(a, isIP(a))",
            &json!({})
        ),
        Ok(Some(json!(["::1"])))
    );
}

#[test]
fn defanged_text_has_no_mention_and_no_link_and_cannot_leave_its_code_span() {
    let (long, cut) = ("ä".repeat(999), format!("`{}`", "ä".repeat(256)));
    for (text, expected) in [
        (
            "ssh: 203.0.113.7, 2001:db8::/64 and 2001:db8::",
            "`ssh: 203.0.113.7, 2001:db8::/64 and 2001:db8::`",
        ),
        (
            "@here <!channel> <@U1> #all ~town &lt;",
            "`(at)here ?!channel? ?(at)U1? ?all ?town ?lt;`",
        ),
        (
            "evil.example evil\u{3002}example",
            "`evil(.)example evil?example`",
        ),
        (
            "http://evil tel:1 192.0.2.1/a",
            "`http(:)//evil tel(:)1 192(.)0(.)2(.)1/a`",
        ),
        ("` [a](//b)\n\n```\u{202e}\\", "`? ?a?(//b)???????`"),
        (" ", "(empty)"),
        (long.as_str(), cut.as_str()),
    ] {
        assert_eq!(
            value("defang(record)", &json!(text)),
            Ok(Some(json!(expected))),
            "{text}"
        );
    }
}
