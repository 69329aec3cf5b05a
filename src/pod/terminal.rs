//! Escaping of untrusted text, so that it cannot control a terminal, forge a line or reorder what is displayed.

use std::fmt::{self, Write};

/// Returns whether a terminal acts on a character instead of displaying it.
fn is_unsafe(c: char) -> bool {
    // Unicode's Bidi_Control characters, its line and paragraph separators, and zero-width spaces.
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}')
        || c == '\u{feff}'
}

fn replace(text: &str, kept: &[char], escaped: impl Fn(char) -> String) -> String {
    let plain = text.bytes().position(|byte| !matches!(byte, b' '..=b'~')).unwrap_or(text.len());
    let mut out = String::with_capacity(text.len()) + &text[..plain];
    for c in text[plain..].chars() {
        if is_unsafe(c) && !kept.contains(&c) { out.push_str(&escaped(c)) } else { out.push(c) }
    }
    out
}

/// Returns the text as one line, with escapes such as `\n` and `\u{1b}`.
pub fn line(text: &str) -> String {
    replace(text, &[], |c| c.escape_default().to_string())
}

/// Like [`line()`], but keeps line breaks and tabs.
pub fn lines(text: &str) -> String {
    replace(text, &['\n', '\t'], |c| c.escape_default().to_string())
}

/// Escapes unsafe characters in JSON text without changing its value. JSON itself requires escapes only below U+0020.
pub fn json(text: &str) -> String {
    replace(text, &['\n', '\t'], |c| format!("\\u{:04x}", u32::from(c)))
}

/// Writes one escaped field of a plain-text log line.
///
/// # Errors
/// If the writer fails.
pub fn log_field(out: &mut impl Write, name: &str, value: &dyn fmt::Debug) -> fmt::Result {
    if name != "message" {
        write!(out, "{name}=")?;
    }
    out.write_str(&line(&format!("{value:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = "a\x1b[2J\r\n\t\x07\x7f\u{9b}\u{85}\u{2028}\u{202e}\u{2066}b";

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(line(HOSTILE), r"a\u{1b}[2J\r\n\t\u{7}\u{7f}\u{9b}\u{85}\u{2028}\u{202e}\u{2066}b");
        assert_eq!(lines("a\r\n\tb"), "a\\r\n\tb");
    }

    #[test]
    fn ordinary_text_of_any_script_is_unchanged() {
        let text = "Zoë 模型 हिन्दी فريق 👩‍💻 \"a\" <b> C:\\x";
        assert_eq!(line(text), text);
    }

    #[test]
    fn json_keeps_its_value() {
        let escaped = json(&serde_json::json!(HOSTILE).to_string());
        assert!(escaped.bytes().all(|byte| byte.is_ascii_graphic()), "{escaped}");
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), HOSTILE);
    }

    #[test]
    fn a_log_field_stays_on_its_line() {
        let mut out = String::new();
        log_field(&mut out, "peer", &format_args!("a\nWARN b")).unwrap();
        assert_eq!(out, r"peer=a\nWARN b");
    }
}
