//! Saved topics are checked from the genesis hash: what was done to a record is found at its place, under its own code.
#![allow(clippy::unwrap_used, clippy::panic, missing_docs)]

use std::fs;
use std::path::Path;

use cybermesh_keys::Fast;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::{ChainId, Code, Digest};
use cybermesh_verify::{
    Audit, Finding, Followed, Judged, Partition, Pass, PureRust, Records, Saved, Scope, Topics,
};
use cybermesh_world::vectors::{resolve, unhex};
use serde_json::{Value, json};

#[test]
fn every_vector_of_saved_topics_gets_its_findings() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/vectors/saved.json");
    for case in resolve(&fs::read_to_string(file).unwrap()) {
        let bytes = |key: &str| unhex(case[key].as_str().unwrap());
        let records = match records_of(&bytes("bytes")) {
            Ok(records) => records,
            Err(code) => {
                assert_eq!(code.name(), case["expect"], "{}", case["name"]);
                continue;
            }
        };
        for signatures in [&PureRust as &dyn SignatureCheck, &Fast] {
            let chain = ChainId(Digest::from_slice(&bytes("chain")).unwrap());
            let genesis = TrustedGenesis::open(&bytes("genesis"), chain, signatures).unwrap();
            let topics = Topics::new(&genesis).unwrap();
            let asked = case["topics"].as_array().unwrap().iter();
            let asked = asked.map(|name| topics.place(name.as_str().unwrap()).unwrap()).collect();
            let scope = Scope { topics: asked, part: case["part"].as_bool().unwrap() };
            let mut audit = Audit::new(genesis, topics, scope);
            for pass in Pass::ALL {
                records.iter().for_each(|saved| audit.take(pass, saved.clone(), signatures));
            }
            let report = audit.end();
            assert_eq!(found(&report.findings), case["findings"], "{}", case["name"]);
            let unchecked =
                report.unchecked.iter().map(|((topic, number), count)| json!([topic, number, count]));
            assert_eq!(unchecked.collect::<Value>(), case["unchecked"], "{}", case["name"]);
            let verdict = match report.retired {
                _ if !report.findings.is_empty() => "refused",
                _ if !report.unchecked.is_empty() => "partly checked",
                Some(_) => "rests on retired keys",
                None => "verified",
            };
            assert_eq!(verdict, case["expect"], "{}", case["name"]);
        }
    }
}

#[test]
fn a_live_consumer_judges_every_vector_of_commits_records() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/vectors/commits.json");
    for case in resolve(&fs::read_to_string(file).unwrap()) {
        let bytes = |key: &str| unhex(case[key].as_str().unwrap());
        let chain = ChainId(Digest::from_slice(&bytes("chain")).unwrap());
        let genesis = TrustedGenesis::open(&bytes("genesis"), chain, &PureRust).unwrap();
        let mut consumer =
            Records::new(Topics::new(&genesis).unwrap(), Followed::new(genesis), [], usize::MAX);
        let mut judged = Vec::new();
        for saved in records_of(&bytes("bytes")).unwrap() {
            let topic = consumer.topics().place(&saved.topic).unwrap();
            consumer.take(Partition { topic, number: saved.partition }, saved.offset, saved.value);
            consumer.asks();
            consumer.settle();
            judged.extend(consumer.judge(&PureRust).into_iter().map(|read| match read.judged {
                Judged::Next => "next",
                Judged::Repeated => "repeated",
                Judged::Gap { .. } => "gap",
                Judged::Refused(refusal) => refusal.code.name(),
            }));
        }
        assert_eq!(json!(judged), case["judged"], "{}", case["name"]);
    }
}

fn records_of(mut file: &[u8]) -> Result<Vec<Saved>, Code> {
    let mut records = Vec::new();
    while let Some(saved) = Saved::next(&mut file).map_err(|refusal| refusal.code)? {
        records.push(saved);
    }
    if file.is_empty() { Ok(records) } else { Err(Code::WireMalformed) }
}

fn found(findings: &[Finding]) -> Value {
    let one = |Finding { topic, partition, offset, number, refusal }: &Finding| {
        let code = refusal.code.name();
        json!({ "topic": topic, "partition": partition, "offset": offset, "number": number, "code": code })
    };
    findings.iter().map(one).collect()
}

#[test]
fn a_damaged_file_is_told_from_one_that_ends_early() {
    let next = |bytes: &[u8]| {
        Saved::next(&mut &*bytes).map(|one| one.map(|one| one.value)).map_err(|one| one.code.name())
    };
    assert_eq!(next(b"t 0 0 2\nab\n"), Ok(Some(b"ab".to_vec())));
    assert_eq!(next(b"t 0 0 -1\n\n"), Ok(Some(vec![])));
    for early in [&b""[..], b"t 0", b"t 0 0 2\n", b"t 0 0 2\nab"] {
        assert_eq!(next(early), Ok(None));
    }
    for damaged in [&b"t 0 0\nab\n"[..], b"t 0 0 2 3\nab\n", b"t 0 0 1\nab\n", b"t x 0 2\nab\n", &[b'a'; 600]]
    {
        assert_eq!(next(damaged), Err("wire.malformed"));
    }
    assert_eq!(next(b"t 0 0 99999999\n"), Err("wire.too_large"));
}
