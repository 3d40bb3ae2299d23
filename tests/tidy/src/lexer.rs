//! Splits Rust and protobuf source into code tokens and comments. String and character literals are
//! skipped, so that their content is mistaken for neither.

/// The parts of one source file.
#[derive(Default)]
pub struct Source<'a> {
    /// Identifiers, numbers, `::` and single punctuation marks.
    pub tokens: Vec<&'a str>,
    /// Each comment with its line number, without the leading `//`, `///` or `//!`.
    pub comments: Vec<(usize, &'a str)>,
}

pub fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

pub fn lex(text: &str) -> Source<'_> {
    let mut source = Source::default();
    let mut line = 1;
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let mut len = first.len_utf8();
        if rest.starts_with("//") {
            len = rest.find('\n').unwrap_or(rest.len());
            source.comments.push((line, rest[..len].trim_start_matches(['/', '!'])));
        } else if rest.starts_with("/*") {
            len = rest.find("*/").map_or(rest.len(), |end| end + 2);
            let lines = rest[..len].lines().map(|text| text.trim_matches([' ', '/', '*', '!']));
            source.comments.extend((line..).zip(lines));
        } else if let Some(literal) = literal_len(rest) {
            len = literal;
        } else if !first.is_whitespace() {
            if is_word_char(first) {
                len = rest.find(|c| !is_word_char(c)).unwrap_or(rest.len());
            } else if rest.starts_with("::") {
                len = 2;
            }
            source.tokens.push(&rest[..len]);
        }
        line += rest[..len].matches('\n').count();
        rest = &rest[len..];
    }
    source
}

/// Returns the length in bytes of the literal at the start of `text`.
fn literal_len(text: &str) -> Option<usize> {
    if let Some(raw) = text.strip_prefix('r').or(text.strip_prefix("br")) {
        let hashes = raw.len() - raw.trim_start_matches('#').len();
        let body = raw[hashes..].strip_prefix('"')?;
        let (_, after) = body.split_once(&format!("\"{}", &raw[..hashes]))?;
        return Some(text.len() - after.len());
    }
    let mut chars = text.char_indices();
    let (_, quote) = chars.next()?;
    // A lifetime starts like a character literal, but has no closing quote.
    let is_char = quote == '\'' && (text.starts_with("'\\") || text.chars().nth(2) == Some('\''));
    if quote != '"' && !is_char {
        return None;
    }
    while let Some((at, c)) = chars.next() {
        if c == '\\' {
            chars.next();
        } else if c == quote {
            return Some(at + 1);
        }
    }
    None
}

#[test]
fn literals_hide_their_content_and_lifetimes_do_not() {
    let source = lex("a::b '\"' \"// x \\\" \n\" r#\"\" y\"# &'c d //! note");
    assert_eq!(source.tokens, ["a", "::", "b", "&", "'", "c", "d"]);
    assert_eq!(source.comments, [(2, " note")]);
}
