//! The `pkcs11:` URI (RFC 7512) that names one key in one token, the token's library, and the file
//! with its PIN.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cryptoki::object::{Attribute, KeyType, ObjectClass};
use cryptoki::slot::TokenInfo;
use percent_encoding::percent_decode_str;

use crate::KeyError;

const PATH_ATTRIBUTES: [&str; 7] = [
    "token",
    "serial",
    "model",
    "manufacturer",
    "object",
    "id",
    "type",
];
const QUERY_ATTRIBUTES: [&str; 2] = ["module-path", "pin-source"];

/// A parsed URI.
pub(crate) struct TokenUri {
    pub(crate) text: String,
    pub(crate) module: PathBuf,
    pub(crate) pin_file: Option<PathBuf>,
    attributes: BTreeMap<String, Vec<u8>>,
}

impl TokenUri {
    /// Parses a URI. No error quotes the text, which may contain a PIN by mistake.
    pub(crate) fn parse(text: &str) -> Result<Self, KeyError> {
        let rest = text
            .strip_prefix("pkcs11:")
            .filter(|rest| rest.bytes().all(|byte| byte.is_ascii_graphic()));
        let rest = rest.ok_or_else(|| {
            KeyError::format("the URI must begin with `pkcs11:`, and write a space as %20")
        })?;
        let (path, query) = rest
            .split_once('?')
            .ok_or_else(|| KeyError::format("the URI needs `?module-path=`"))?;

        let mut attributes = BTreeMap::new();
        for (part, separator, known) in [
            (path, ';', &PATH_ATTRIBUTES[..]),
            (query, '&', &QUERY_ATTRIBUTES[..]),
        ] {
            for attribute in part.split(separator) {
                let pair = attribute
                    .split_once('=')
                    .filter(|(name, _)| known.contains(name));
                let Some((name, value)) = pair else {
                    return Err(KeyError::format(
                        "the URI may have only token, serial, model, manufacturer, object, id and type, \
                         and after `?` module-path and pin-source",
                    ));
                };
                let value = percent_decoded(value)
                    .ok_or_else(|| KeyError::format("a `%` in the URI lacks its two hex digits"))?;
                attributes.insert(name.to_owned(), value);
            }
        }
        if !attributes.contains_key("object") && !attributes.contains_key("id") {
            return Err(KeyError::format(
                "the URI must name the key with `object` or `id`",
            ));
        }

        let file = |value: &Vec<u8>| {
            let path = PathBuf::from(String::from_utf8_lossy(value).trim_start_matches("file:"));
            if path.is_absolute() {
                Ok(path)
            } else {
                Err(KeyError::format(
                    "module-path and pin-source must be absolute paths",
                ))
            }
        };
        let module = attributes
            .get("module-path")
            .ok_or_else(|| KeyError::format("the URI needs `?module-path=`"))?;
        let module = file(module)?;
        let pin_file = attributes.get("pin-source").map(file).transpose()?;
        Ok(Self {
            text: text.to_owned(),
            module,
            pin_file,
            attributes,
        })
    }

    /// Returns whether the URI names this token.
    pub(crate) fn matches(&self, token: &TokenInfo) -> bool {
        let facts = [
            ("token", token.label()),
            ("serial", token.serial_number()),
            ("model", token.model()),
            ("manufacturer", token.manufacturer_id()),
        ];
        facts.iter().all(|(name, fact)| {
            self.attributes
                .get(*name)
                .is_none_or(|wanted| wanted == fact.as_bytes())
        })
    }

    /// Returns the attributes that identify the private or the public key.
    pub(crate) fn template(&self, class: ObjectClass) -> Vec<Attribute> {
        let mut template = vec![
            Attribute::Class(class),
            Attribute::KeyType(KeyType::EC_EDWARDS),
            Attribute::Token(true),
        ];
        template.extend(self.attributes.get("object").cloned().map(Attribute::Label));
        template.extend(self.attributes.get("id").cloned().map(Attribute::Id));
        template
    }
}

/// Decodes a value. A lone `%` is a mistake in the URI, although the library would keep it.
fn percent_decoded(text: &str) -> Option<Vec<u8>> {
    let bytes: Vec<u8> = percent_decode_str(text).collect();
    // Each escape is two bytes longer than the byte it encodes.
    let escapes = text.len().saturating_sub(bytes.len()) / 2;
    (escapes == text.matches('%').count()).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uri_of_p11tool_is_decoded() {
        let text = "pkcs11:model=SoftHSM%20v2;token=a;id=%01%ff;type=private?module-path=/a.so&pin-source=file:/b%20c";
        let uri = TokenUri::parse(text).unwrap();
        assert_eq!(
            (uri.module.to_str(), uri.pin_file.as_deref()),
            (Some("/a.so"), Some("/b c".as_ref()))
        );
        assert!(
            uri.template(ObjectClass::PRIVATE_KEY)
                .contains(&Attribute::Id(vec![1, 255]))
        );
    }

    #[test]
    fn uri_with_a_pin_a_relative_path_a_line_break_or_without_a_key_is_refused() {
        for text in [
            "pkcs11:object=a?module-path=/a.so&pin-value=1234",
            "pkcs11:object=a?module-path=a.so",
            "pkcs11:object=a?module-path=/a.so&pin-source=pin",
            "pkcs11:object=a\nuse?module-path=/a.so",
            "pkcs11:token=a?module-path=/a.so",
            "pkcs11:object=%1?module-path=/a.so",
            "pkcs11:object=a",
        ] {
            assert!(TokenUri::parse(text).is_err(), "{text}");
        }
    }
}
