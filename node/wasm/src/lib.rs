//! The verifier of the console: `cybermesh-verify` and `cybermesh-executor` as a WebAssembly module.
//!
//! **Promises.** A value is built only from bytes that are proven against the genesis hash, and that answer the
//! question in the request. The module has no imports, so it can neither send anything nor read a clock.
//!
//! **Interface.** A request is a JSON object with an `operation`, followed by raw bytes. The answer is
//! `{ok: true, value}` or `{ok: false, failure, needs_epoch}`. `node/console/types.js` describes the values, and
//! `node/console/verifier.js` calls the functions of [`exports`]. Numbers above 2^53 become decimal strings.
//!
//! ```
//! let mut session = cybermesh_wasm::Session::default();
//! let request = format!(r#"{{"operation": "receipt", "genesis": "{}"}}"#, "00".repeat(32));
//! let answer = session.call(request.as_bytes(), b"not a receipt");
//! assert_eq!(answer["value"]["ok"], false);
//! assert_eq!(answer["value"]["steps"][1]["state"], "failed");
//! ```

mod agents;
pub mod exports;
mod follower;
mod object;
mod receipt;
mod request;
mod rules;
mod subject;
mod subtree;
mod validators;
mod views;

use cybermesh_executor::rows::{KeyRow, Space, keys};
use cybermesh_proto::domain::Domain;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::hash::tagged;
use cybermesh_proto::{ChainId, Code, Kid, Refusal};
use cybermesh_verify::replies::{check_block, follow_epochs};
use cybermesh_verify::{LightClient, PureRust};
use serde_json::Value;

use follower::Follower;
use object::object;
use request::Fields;

/// The largest integer that JavaScript represents exactly.
const EXACT_MAX: u64 = (1 << 53) - 1;

/// The state of one instance: the chain that `open` has selected, with its verified epochs.
#[derive(Default)]
pub struct Session {
    follower: Option<Follower>,
}

impl Session {
    /// Runs one operation.
    pub fn call(&mut self, json: &[u8], bytes: &[u8]) -> Value {
        let result = match serde_json::from_slice(json) {
            Ok(request) => self.run(Fields(&request), bytes),
            Err(_) => Err(Refusal::new(Code::WireMalformed, "the request is not valid JSON")),
        };
        let needs_epoch = self.follower.as_mut().is_some_and(|one| std::mem::take(&mut one.needs_epoch));
        let mut answer = match result {
            Ok(value) => object!({ "ok": true, "value": value }),
            Err(refusal) => {
                object!({ "ok": false, "failure": views::failure(&refusal), "needs_epoch": needs_epoch })
            }
        };
        quote_large_numbers(&mut answer);
        answer
    }

    fn run(&mut self, request: Fields<'_>, bytes: &[u8]) -> Result<Value, Refusal> {
        match request.text("operation")? {
            "receipt" => receipt::report(request, bytes),
            "genesis_hash" => Ok(tagged(Domain::GENESIS, bytes).to_string().into()),
            "open" => {
                self.follower = None;
                let genesis = TrustedGenesis::open(bytes, ChainId(request.digest("genesis")?), &PureRust)?;
                self.follower =
                    Some(Follower { light_client: LightClient::new(genesis), needs_epoch: false });
                Ok(Value::Null)
            }
            operation => {
                let closed = || Refusal::new(Code::ApiArgument, "no genesis is open");
                run_on_chain(self.follower.as_mut().ok_or_else(closed)?, operation, request)
            }
        }
    }
}

fn run_on_chain(follower: &mut Follower, operation: &str, request: Fields<'_>) -> Result<Value, Refusal> {
    let reply = request.get("reply");
    match operation {
        "epoch" => Ok(follower.light_client.epoch().get().into()),
        "memory" => Ok(hex::encode(follower.memory(request.hex("remembered")?)?.to_bytes()).into()),
        "follow" => {
            follow_epochs(&mut follower.light_client, &reply.byte_list("epoch_changes")?, &PureRust)?;
            Ok(Value::Null)
        }
        "block" => {
            let decision = follower.decision(reply.get("proof"), request.number("height")?)?;
            let set = &follower.light_client.committee_of(decision.epoch)?.set;
            let header = check_block(&reply.bytes("block")?, &decision)?.map(|block| {
                let header = block.header;
                object!({
                    "proposer": views::name(set, header.proposer),
                    "view": header.view.get(),
                    "time_ms": header.time_us.get() / 1000,
                    "batches": header.batch_count.get(),
                })
            });
            Ok(views::proven(
                &decision,
                object!({ "decision": views::decision(&decision), "header": header }),
            ))
        }
        "key" => {
            let key = keys::by_kid(Space::Keys, &Kid(request.digest("kid")?));
            let (decision, row) = follower.row::<KeyRow>(reply, &key, 0)?;
            Ok(views::proven(&decision, row.map(|row| row.subject.as_str().to_owned()).into()))
        }
        "item" => receipt::item(&follower.light_client, request),
        "validators" => validators::ring(follower, request),
        "epochs" => validators::epochs(follower, reply),
        "subject" => subject::subject(follower, request),
        "next_page" => subtree::next_page(follower, request),
        "tenants" => Ok(subtree::tenants(follower, request, 0)?.1.into()),
        "paths" => subtree::paths(follower, request),
        "agents" => agents::fleet(follower, request),
        "coverage" => agents::coverage(follower, request),
        "rules" => rules::list(follower, request),
        _ => Err(Refusal::new(Code::ApiArgument, "unknown operation")),
    }
}

fn quote_large_numbers(value: &mut Value) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(quote_large_numbers),
        Value::Object(fields) => fields.values_mut().for_each(quote_large_numbers),
        _ => {
            if let Some(number) = value.as_u64().filter(|number| *number > EXACT_MAX) {
                *value = number.to_string().into();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_numbers_that_javascript_would_round_become_strings() {
        let mut value = json!({ "list": [EXACT_MAX, EXACT_MAX + 2, -1] });
        quote_large_numbers(&mut value);
        assert_eq!(value, json!({ "list": [EXACT_MAX, "9007199254740993", -1] }));
    }
}
