//! Assembles `verify.html`: the verifier, its script and its style in one file that needs no
//! network.
//!
//! A browser loads no modules from `file:` addresses, so the scripts are concatenated. Their
//! top-level names must therefore be unique, and their imports must have the form
//! `import { a, b } from './name.js';`. The page depends only on the embedded files, so equal
//! builds give equal bytes.

use std::sync::OnceLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_proto::hash::sha256;

use crate::files::{SOURCES, VERIFY_TEMPLATE, module};

/// The assembled page.
pub(crate) struct OfflinePage {
    pub(crate) html: String,
    /// The content security policy, which allows the page's script and style by their hashes.
    pub(crate) policy: String,
}

/// Returns the page, or `None` if the verifier hasn't been built.
pub(crate) fn offline_page() -> Option<&'static OfflinePage> {
    static PAGE: OnceLock<OfflinePage> = OnceLock::new();
    let module = module()?;
    Some(PAGE.get_or_init(|| assemble(VERIFY_TEMPLATE, SOURCES, module)))
}

/// Returns `verify.html`, or `None` if the verifier hasn't been built.
#[must_use]
pub fn verify_page() -> Option<&'static str> {
    offline_page().map(|page| page.html.as_str())
}

fn assemble(template: &str, sources: &[(&str, &str)], module: &[u8]) -> OfflinePage {
    let mut script = String::new();
    append_script("verify.js", sources, &mut Vec::new(), &mut script);
    // A browser normalizes line ends before it computes a hash.
    let style = text_of("console.css", sources).replace("\r\n", "\n");

    let hash = |text: &str| STANDARD.encode(sha256(&[text.as_bytes()]).as_bytes());
    let policy = format!(
        "default-src 'none'; script-src 'sha256-{}' 'wasm-unsafe-eval'; style-src 'sha256-{}'; base-uri 'none'; \
         form-action 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
        hash(&script),
        hash(&style)
    );

    let module = STANDARD.encode(module);
    let values = [
        ("policy}}", &policy),
        ("style}}", &style),
        ("script}}", &script),
        ("module}}", &module),
    ];
    // One pass over the template leaves the braces within the values alone.
    let mut parts = template.split("{{");
    let mut html = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let known = values
            .iter()
            .find_map(|(name, value)| Some([value.as_str(), part.strip_prefix(*name)?]));
        html.extend(known.unwrap_or(["{{", part]));
    }
    OfflinePage { html, policy }
}

fn text_of<'a>(name: &str, sources: &[(&'a str, &'a str)]) -> &'a str {
    sources
        .iter()
        .find(|(known, _)| *known == name)
        .map_or("", |(_, text)| *text)
}

/// Appends the imports of a script, and then the script without its `import` statements and
/// `export` keywords.
fn append_script<'a>(
    name: &'a str,
    sources: &[(&'a str, &'a str)],
    seen: &mut Vec<&'a str>,
    out: &mut String,
) {
    if seen.contains(&name) {
        return;
    }
    seen.push(name);

    let mut own = String::new();
    let mut in_import = false;
    for line in text_of(name, sources).lines() {
        in_import |= line.starts_with("import ");
        if !in_import {
            own.extend([line.strip_prefix("export ").unwrap_or(line), "\n"]);
        } else if let Some((imported, _)) = line
            .split_once("'./")
            .and_then(|(_, rest)| rest.split_once('\''))
        {
            append_script(imported, sources, seen, out);
            in_import = false;
        }
    }
    out.push_str(&own);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_script_follows_its_imports_and_appears_once() {
        let sources = [
            (
                "verify.js",
                "import {\n  b,\n} from './b.js';\nimport { a } from './a.js';\nb('{{module}}', a);\n",
            ),
            ("a.js", "export const a = 1;\n"),
            (
                "b.js",
                "import { a } from './a.js';\nexport function b() {}\n",
            ),
            ("unused.js", "unused();\n"),
            ("console.css", "p {}\r\n"),
        ];
        let page = assemble(
            "{{style}}|{{script}}|{{module}}|{{other}}",
            &sources,
            b"wasm",
        );
        assert_eq!(
            page.html,
            "p {}\n|const a = 1;\nfunction b() {}\nb('{{module}}', a);\n|d2FzbQ==|{{other}}"
        );
    }

    #[test]
    fn policy_of_the_real_page_allows_exactly_its_script_and_style() {
        let OfflinePage { html, policy } = assemble(VERIFY_TEMPLATE, SOURCES, b"wasm");
        assert!(
            html.contains(&policy) && html.contains("d2FzbQ==") && !policy.contains("connect-src")
        );
        for (open, close) in [
            ("<script type=\"module\">", "</script"),
            ("<style>", "</style"),
        ] {
            let content = html
                .split_once(open)
                .unwrap()
                .1
                .split_once(close)
                .unwrap()
                .0;
            let hash = STANDARD.encode(sha256(&[content.as_bytes()]).as_bytes());
            assert!(!content.is_empty() && policy.contains(&hash), "{open}");
        }
    }
}
