//! Builds JSON objects with little code. `serde_json::json!` would make the module much larger.

use serde_json::{Map, Value};

/// Builds a JSON object from names and values that convert into JSON.
macro_rules! object {
    ({ $($name:literal: $value:expr),+ $(,)? }) => {{
        let mut fields = serde_json::Map::new();
        $($crate::object::insert(&mut fields, $name, $value);)+
        serde_json::Value::Object(fields)
    }};
}
pub(crate) use object;

#[inline(never)]
pub(crate) fn insert(fields: &mut Map<String, Value>, name: &str, value: impl Into<Value>) {
    fields.insert(name.to_owned(), value.into());
}
