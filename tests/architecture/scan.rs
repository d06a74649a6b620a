//! Splits Rust source into code and comments, so that words in comments and literals are not mistaken for
//! code.

/// Two views of a source file. Each has the length of the source, with all other parts replaced by spaces.
pub struct Scanned {
    /// Code, without comments and without the contents of literals.
    pub code: String,
    /// Comments only.
    pub comments: String,
}

#[derive(Clone, Copy)]
enum Part {
    Code,
    Comment,
    Literal,
}

/// Splits `source` into code and comments.
pub fn scan(source: &str) -> Scanned {
    let bytes = source.as_bytes();
    let (mut code, mut comments) = (bytes.to_vec(), vec![b' '; bytes.len()]);
    let mut at = 0;
    while at < bytes.len() {
        let (part, end) = token(bytes, at);
        while at < end {
            match (bytes[at], part) {
                (b'\n', _) => comments[at] = b'\n',
                (0x80.., _) | (_, Part::Literal) => code[at] = b' ',
                (byte, Part::Comment) => (code[at], comments[at]) = (b' ', byte),
                (_, Part::Code) => {}
            }
            at += 1;
        }
    }
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("ASCII only");
    Scanned { code: text(code), comments: text(comments) }
}

/// Returns the kind and end offset of the token that starts at `at`.
fn token(bytes: &[u8], at: usize) -> (Part, usize) {
    // Most bytes can start neither a comment nor a literal.
    if !matches!(bytes[at], b'/' | b'"' | b'\'' | b'b' | b'c' | b'r') {
        return (Part::Code, at + 1);
    }
    let rest = &bytes[at..];
    let after_word = at > 0 && is_word(bytes[at - 1]);
    if rest.starts_with(b"//") {
        let end = rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len());
        return (Part::Comment, at + end);
    }
    if rest.starts_with(b"/*") {
        return (Part::Comment, at + block_comment(rest));
    }
    if rest[0] == b'"' {
        return (Part::Literal, at + quoted(rest, b'"'));
    }
    if !after_word && let Some(len) = raw_string(rest) {
        return (Part::Literal, at + len);
    }
    if rest[0] == b'\'' && is_char(rest) {
        return (Part::Literal, at + quoted(rest, b'\''));
    }
    (Part::Code, at + 1)
}

pub fn is_word(byte: u8) -> bool {
    byte == b'_' || byte.is_ascii_alphanumeric()
}

fn block_comment(bytes: &[u8]) -> usize {
    let (mut depth, mut at) = (0, 0);
    while at < bytes.len() {
        if bytes[at..].starts_with(b"/*") {
            (depth, at) = (depth + 1, at + 2);
        } else if bytes[at..].starts_with(b"*/") {
            (depth, at) = (depth - 1, at + 2);
            if depth == 0 {
                return at;
            }
        } else {
            at += 1;
        }
    }
    bytes.len()
}

fn quoted(bytes: &[u8], quote: u8) -> usize {
    let mut at = 1;
    while at < bytes.len() {
        match bytes[at] {
            b'\\' => at += 2,
            byte if byte == quote => return at + 1,
            _ => at += 1,
        }
    }
    bytes.len()
}

/// Returns the length in bytes of the raw string (`r"`, `r#"`, `br"`, `cr#"`) that starts `bytes`, if any.
fn raw_string(bytes: &[u8]) -> Option<usize> {
    let prefix = bytes.iter().take(2).position(|byte| *byte == b'r')?;
    if prefix == 1 && !matches!(bytes[0], b'b' | b'c') {
        return None;
    }
    let hashes = bytes[prefix + 1..].iter().take_while(|byte| **byte == b'#').count();
    let start = prefix + 1 + hashes;
    if bytes.get(start) != Some(&b'"') {
        return None;
    }
    let end: Vec<u8> = std::iter::once(b'"').chain(std::iter::repeat_n(b'#', hashes)).collect();
    let body = &bytes[start + 1..];
    let at = body.windows(end.len()).position(|window| window == end);
    Some(at.map_or(bytes.len(), |at| start + 1 + at + end.len()))
}

/// Returns true if the quote that starts `bytes` opens a character literal rather than a lifetime.
fn is_char(bytes: &[u8]) -> bool {
    match bytes.get(1) {
        Some(b'\\') => true,
        Some(first) if first.is_ascii() => bytes.get(2) == Some(&b'\''),
        _ => true,
    }
}

/// Returns the byte offsets at which `word` occurs as a whole word in `text`.
pub fn words<'a>(text: &'a str, word: &'a str) -> impl Iterator<Item = usize> + 'a {
    let bytes = text.as_bytes();
    text.match_indices(word).map(|(at, _)| at).filter(move |&at| {
        let before = at > 0 && is_word(bytes[at - 1]);
        let after = bytes.get(at + word.len()).is_some_and(|byte| is_word(*byte));
        !before && !after
    })
}

/// Returns the number, starting at 1, of the line that contains byte offset `at`.
pub fn line_of(text: &str, at: usize) -> usize {
    1 + text.as_bytes()[..at].iter().filter(|byte| **byte == b'\n').count()
}

/// Returns true if a comment on `line` or the line above allows `what`.
pub fn is_allowed(comments: &str, line: usize, what: &str) -> bool {
    let marker = format!("architecture: allows {what}, because ");
    let mut lines = comments.lines().skip(line.saturating_sub(2)).take(if line > 1 { 2 } else { 1 });
    lines.any(|comment| comment.contains(&marker))
}

/// Returns `code` with its `#[cfg(test)]` modules replaced by spaces.
pub fn without_tests(code: &str) -> String {
    let mut bytes = code.as_bytes().to_vec();
    let mut from = 0;
    while let Some(found) = code[from..].find("#[cfg(test)]") {
        let at = from + found;
        let Some(open) = code[at..].find(['{', ';']).map(|open| at + open) else { break };
        let is_module = code[at..open].split_whitespace().any(|word| word == "mod");
        let end = if is_module && bytes[open] == b'{' { block_end(&bytes, open) } else { open };
        if is_module {
            bytes[at..end].iter_mut().filter(|byte| **byte != b'\n').for_each(|byte| *byte = b' ');
        }
        from = end;
    }
    String::from_utf8(bytes).expect("ASCII only")
}

/// Returns the offset after the block whose opening brace is at `open`.
fn block_end(bytes: &[u8], open: usize) -> usize {
    let mut depth = 0;
    for (at, byte) in bytes.iter().enumerate().skip(open) {
        match byte {
            b'{' => depth += 1,
            b'}' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return at + 1;
        }
    }
    bytes.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_literals_are_not_code() {
        let source = r####"let a = "unsafe \" x"; // unsafe
/* unsafe /* nested */ unsafe */ let b = 'u'; let c: &'static str = r#"un"safe"#; let d = b"\\"; e"####;
        let Scanned { code, comments } = scan(source);
        assert_eq!(words(&code, "unsafe").count(), 0, "{code}");
        assert_eq!(words(&comments, "unsafe").count(), 3, "{comments}");
        assert!(code.contains("'static") && code.trim_end().ends_with("; e"), "{code}");
        assert_eq!(line_of(source, source.len()), 2);
    }

    #[test]
    fn a_quote_and_an_escaped_quote_as_characters() {
        let code = scan(r#"f('"', '\'', '\\', 'a') + unsafe"#).code;
        assert_eq!(words(&code, "unsafe").count(), 1, "{code}");
    }

    #[test]
    fn only_whole_words_match() {
        assert_eq!(words("unsafe_code unsafe xunsafe", "unsafe").collect::<Vec<_>>(), [12]);
    }

    #[test]
    fn only_test_modules_are_stripped() {
        let code = "a\n#[cfg(test)]\nmod tests { x { } }\n#[cfg(test)]\nuse b;\nc";
        let cut = without_tests(code);
        assert!(!cut.contains('x') && cut.contains("use b") && cut.ends_with("\nc"), "{cut}");
    }

    #[test]
    fn an_exception_names_what_it_allows_and_why() {
        let comments = "\n// architecture: allows HashMap, because it is never iterated\n\n";
        assert!(is_allowed(comments, 3, "HashMap") && is_allowed(comments, 2, "HashMap"));
        assert!(!is_allowed(comments, 3, "HashSet") && !is_allowed(comments, 4, "HashMap"));
        assert!(!is_allowed("// architecture: allows HashMap\n", 1, "HashMap"));
    }
}
