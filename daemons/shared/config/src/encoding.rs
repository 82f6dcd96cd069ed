//! Decodes the configuration file, whatever encoding an editor used.
//!
//! UTF-8 and UTF-16 are detected. Any other encoding must be named in the file. It is not guessed, because the same
//! bytes are valid text in several encodings.

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};

/// Replaces a byte in an unknown encoding.
const REPLACEMENT: char = char::REPLACEMENT_CHARACTER;
/// Remedy for a key or value in an unknown encoding.
pub(crate) const ENCODING_ADVICE: &str =
    "save the file as UTF-8, or name its encoding in the first line, such as `# coding: gbk`";

/// A decoded file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decoded {
    /// Its text.
    Text(String),
    /// Text in an unknown encoding, with [`REPLACEMENT`] for every byte that is not ASCII. If these are only in
    /// comments, the text is usable.
    Lossy(String),
}

/// Decodes a file.
///
/// # Errors
/// The file is not a text: (line, description).
pub(crate) fn decode(bytes: &[u8]) -> Result<Decoded, (usize, String)> {
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    let bom_encoding = Encoding::for_bom(bytes).map(|(encoding, _)| encoding);
    let text = match bom_encoding.or_else(|| detect_utf16(bytes)) {
        Some(encoding) => decode_strict(encoding, bytes)
            .ok_or_else(|| (1, format!("the file is damaged: it begins as {}", encoding.name())))?,
        None => match (std::str::from_utf8(bytes), declared_encoding(bytes)) {
            (Ok(text), _) => text.to_owned(),
            (Err(_), Some(encoding)) => decode_strict(encoding, bytes).ok_or_else(|| {
                (1, format!("the file declares the encoding {}, but uses another one", encoding.name()))
            })?,
            (Err(_), None) => {
                let lossy_text: String =
                    bytes.iter().map(|b| if b.is_ascii() { char::from(*b) } else { REPLACEMENT }).collect();
                return Ok(Decoded::Lossy(normalize_newlines(lossy_text)));
            }
        },
    };
    let text = normalize_newlines(text);
    match text.lines().position(|line| line.contains('\0')) {
        Some(line_index) => Err((line_index + 1, "a zero byte: the file is damaged or is not text".to_owned())),
        None => Ok(Decoded::Text(text)),
    }
}

/// Converts line ends. Some editors write only a carriage return, which would make the whole file one line, or even one
/// comment.
fn normalize_newlines(text: String) -> String {
    if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n") } else { text }
}

/// True when a key or value has characters in an unknown encoding.
pub(crate) fn has_undecodable(text: &str) -> bool {
    text.contains(REPLACEMENT)
}

/// Decodes without replacing or skipping invalid bytes.
fn decode_strict(encoding: &'static Encoding, bytes: &[u8]) -> Option<String> {
    let (text, had_errors) = encoding.decode_with_bom_removal(bytes);
    if had_errors { None } else { Some(text.into_owned()) }
}

/// Detects UTF-16 without a byte order mark. This relies on the first character being ASCII. Source: YAML 1.2.2, 5.2.
fn detect_utf16(bytes: &[u8]) -> Option<&'static Encoding> {
    match bytes {
        [0, 1..=u8::MAX, ..] => Some(UTF_16BE),
        [1..=u8::MAX, 0, ..] => Some(UTF_16LE),
        _ => None,
    }
}

/// Returns the encoding that is named in one of the first two lines, in the format of Python, Emacs and Vim:
/// `coding: gbk`, `fileencoding=gbk`.
fn declared_encoding(bytes: &[u8]) -> Option<&'static Encoding> {
    bytes.split(|b| matches!(b, b'\r' | b'\n')).filter(|line| !line.is_empty()).take(2).find_map(|line| {
        let line = String::from_utf8_lossy(line);
        let name = line.trim_start().strip_prefix('#')?.split_once("coding")?.1.trim_start_matches([':', '=', ' ']);
        let name = name.split(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c)).next()?;
        // Vim calls GBK "cp936".
        Encoding::for_label(if name.eq_ignore_ascii_case("cp936") { b"gbk" } else { name.as_bytes() })
    })
}

#[cfg(test)]
mod tests {
    use encoding_rs::GB18030;

    use super::*;

    const TEXT: &str = "# 数据\nrootDir: /数据\n";

    fn text(bytes: &[u8]) -> String {
        match decode(bytes) {
            Ok(Decoded::Text(text)) => text,
            other => panic!("{other:?}"),
        }
    }

    fn utf16_bytes(text: &str, big_endian: bool) -> Vec<u8> {
        text.encode_utf16().flat_map(|unit| if big_endian { unit.to_be_bytes() } else { unit.to_le_bytes() }).collect()
    }

    #[test]
    fn detects_utf8_and_utf16() {
        assert_eq!(text(TEXT.as_bytes()), TEXT);
        assert_eq!(text(format!("\u{feff}{TEXT}").as_bytes()), TEXT);
        for big_endian in [false, true] {
            assert_eq!(text(&utf16_bytes(TEXT, big_endian)), TEXT);
            assert_eq!(text(&utf16_bytes(&format!("\u{feff}{TEXT}"), big_endian)), TEXT);
        }
        assert_eq!((text(b""), text(b"a")), (String::new(), "a".to_owned()));
    }

    #[test]
    fn reads_declared_encoding() {
        for line in ["# -*- coding: gbk -*-", "# vim: set fileencoding=cp936 :", "#encoding=GB18030"] {
            let content = format!("{line}\n{TEXT}");
            assert_eq!(text(&GB18030.encode(&content).0), content);
        }
        assert_eq!(
            text(b"# coding: windows-1252\njwt: {issuer: caf\xe9}"),
            "# coding: windows-1252\njwt: {issuer: café}"
        );
        assert_eq!(
            text(format!("# coding: gbk\n{TEXT}").as_bytes()),
            format!("# coding: gbk\n{TEXT}"),
            "valid UTF-8 overrides the declared encoding"
        );
        assert!(decode(b"# coding: gbk\nrootDir: /\xff\xff").unwrap_err().1.contains("but uses another one"));
    }

    #[test]
    fn undeclared_encoding_is_not_guessed() {
        let bytes = GB18030.encode(TEXT).0;
        let Ok(Decoded::Lossy(lossy_text)) = decode(&bytes) else { panic!("guessed") };
        assert_eq!(lossy_text.lines().count(), 2);
        assert!(lossy_text.lines().all(has_undecodable));
    }

    #[test]
    fn normalizes_cr_and_crlf() {
        for end in ["\r\n", "\r"] {
            assert_eq!(text(TEXT.replace('\n', end).as_bytes()), TEXT);
            let bytes = GB18030.encode(&TEXT.replace('\n', end)).0.into_owned();
            assert!(matches!(decode(&bytes), Ok(Decoded::Lossy(lossy_text)) if lossy_text.lines().count() == 2));
        }
    }

    #[test]
    fn reports_damage_with_its_line() {
        assert_eq!(decode(b"mode: debug\naddr\0\0\0").unwrap_err().0, 2);
        assert!(decode(b"\xff\xfea\0b").is_err(), "truncated UTF-16 code unit");
    }
}
