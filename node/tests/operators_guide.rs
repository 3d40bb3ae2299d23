//! Runs the commands of `docs/operating/cluster.md` as a reader would copy them, from `cluster init` to a fifth validator.

use std::fs;

use cybermesh_support::reserve_ports;
use serde_json::Value;

use crate::documents::reader::{Reader, blocks};

/// Queries for the cluster that the guide leaves running. The folder `four` lists the endpoints without the
/// fifth validator.
const QUERIES: &str = r#"
cybermesh --output json gov list >list.json
cybermesh --output json status >five.json
export CYBERMESH_HOME=four
cybermesh status --node node-1
cybermesh --output json status >four.json || echo $? >four.exit
rm four/client.token
cybermesh status --validators --node node-1 || echo $? >anonymous.exit
"#;

#[test]
fn the_guide_leads_from_init_to_a_fifth_validator() {
    let guide = include_str!("../../docs/operating/cluster.md");
    let steps = &guide[guide.find("## 2. ").unwrap()..guide.find("## 6. ").unwrap()];
    let commands: String = blocks(steps).iter().map(|block| block.commands).collect();
    // The guide's ports are 74xx.
    let hundreds = reserve_ports() / 100;
    let commands = commands
        .replace(":74", &format!(":{hundreds}"))
        .replace("--port 74", &format!("--port {hundreds}"))
        .replace(
            "cybermesh cluster init --join",
            "mkdir four; cp net/endpoints.json net/client.token four; cybermesh cluster init --join",
        )
        // The new epoch has usually certified nothing yet at this point.
        .replace(
            "'fifth validator'",
            "'fifth validator' --until-height 100000 --node node-1
            cybermesh status --validators --node node-1 >at-once",
        )
        // The first motion expires last, so the order in the state differs from the order of decision.
        .replace("'new detector'", "'new detector' --until-height 200000");
    let mut reader = Reader::new();
    reader.run(&commands);
    reader.run(QUERIES);
    let folder = &reader.folder;

    let json = |name: &str| -> Value {
        serde_json::from_slice(&fs::read(folder.path().join("trial").join(name)).unwrap()).unwrap()
    };
    assert!(json("five.json")["result"].as_str().unwrap().starts_with("5 of 5 nodes ready"));
    let at_once = fs::read_to_string(folder.path().join("trial/at-once")).unwrap();
    assert!(at_once.starts_with("5 validators"), "{at_once}");
    let four = json("four.json");
    assert!(four["result"].as_str().unwrap().starts_with("4 of 5 nodes ready"), "{four}");
    assert_eq!(four["nodes"][4]["node"], "node-5");
    assert_eq!(json("four.exit"), 3);
    assert_eq!(json("anonymous.exit"), 4);
    let list = json("list.json");
    assert_eq!(list["transactions"][0]["reason"], "new detector", "{list}");
    assert_eq!(list["transactions"][1]["reason"], "fifth validator", "{list}");
}
