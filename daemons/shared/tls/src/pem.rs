//! Tolerant PEM parser: accepts any line ending, text around the sections, indentation, and UTF-16. No I/O.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer};

/// The file has no usable section of the wanted kind.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PemError {
    /// The file has another format: `der` or `pkcs12`, as `openssl` names them.
    NotPem(&'static str),
    /// The key is encrypted with a password.
    Encrypted,
    /// A section has no end, or is not valid base64.
    Damaged,
    /// Labels of the sections that were found instead. Empty: there are none.
    OtherSections(Vec<String>),
}

/// A PEM section.
struct Section<'a> {
    label: &'a str,
    /// Text between the BEGIN line and the END line. `None`: the END line is missing.
    body: Option<&'a str>,
}

/// Returns all certificates in a file, in the order in which they appear.
pub(crate) fn parse_certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let text = decode_text(bytes)?;
    let sections = split_sections(&text);
    let found = sections.iter().filter(|section| section.label == "CERTIFICATE");
    let found: Vec<_> = found.map(|section| section.decode().map(CertificateDer::from)).collect::<Result<_, _>>()?;
    if found.is_empty() { Err(other_sections_error(&sections)) } else { Ok(found) }
}

/// The first private key of a file.
pub(crate) fn parse_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let text = decode_text(bytes)?;
    let sections = split_sections(&text);
    let section = sections
        .iter()
        .find(|section| section.label.ends_with("PRIVATE KEY"))
        .ok_or_else(|| other_sections_error(&sections))?;
    // PKCS #8 has the word "ENCRYPTED" in the label. Older formats have it in a header line of the body.
    if section.label.starts_with("ENCRYPTED") || section.body.is_some_and(|body| body.contains("ENCRYPTED")) {
        return Err(PemError::Encrypted);
    }
    let der = section.decode()?;
    match section.label {
        "PRIVATE KEY" => Ok(PrivatePkcs8KeyDer::from(der).into()),
        "RSA PRIVATE KEY" => Ok(PrivatePkcs1KeyDer::from(der).into()),
        "EC PRIVATE KEY" => Ok(PrivateSec1KeyDer::from(der).into()),
        _ => Err(other_sections_error(&sections)),
    }
}

impl Section<'_> {
    fn decode(&self) -> Result<Vec<u8>, PemError> {
        let body: String = self.body.ok_or(PemError::Damaged)?.split_whitespace().collect();
        STANDARD.decode(body).ok().filter(|der| !der.is_empty()).ok_or(PemError::Damaged)
    }
}

fn other_sections_error(sections: &[Section<'_>]) -> PemError {
    PemError::OtherSections(sections.iter().map(|section| section.label.to_owned()).collect())
}

fn split_sections(text: &str) -> Vec<Section<'_>> {
    let mut rest = text;
    let mut found = Vec::new();
    while let Some((label, after)) =
        rest.split_once("-----BEGIN ").and_then(|(_, after_begin)| after_begin.split_once("-----"))
    {
        let (body, tail) = match after.split_once(&format!("-----END {label}-----")) {
            Some((body, tail)) => (Some(body), tail),
            None => (None, after),
        };
        found.push(Section { label, body });
        rest = tail;
    }
    found
}

fn decode_text(bytes: &[u8]) -> Result<String, PemError> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => Ok(decode_utf16(rest, u16::from_le_bytes)),
        [0xfe, 0xff, rest @ ..] => Ok(decode_utf16(rest, u16::from_be_bytes)),
        // A PKCS #12 file begins with a DER sequence that has a two-byte length, followed by the version number 3.
        [0x30, 0x82, _, _, 2, 1, 3, ..] => Err(PemError::NotPem("pkcs12")),
        [0x30, 0x81 | 0x82, ..] => Err(PemError::NotPem("der")),
        _ => Ok(String::from_utf8_lossy(bytes).into_owned()),
    }
}

fn decode_utf16(rest: &[u8], to_u16: fn([u8; 2]) -> u16) -> String {
    let units: Vec<u16> = rest.as_chunks::<2>().0.iter().map(|unit| to_u16(*unit)).collect();
    String::from_utf16_lossy(&units)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nAAEC\nAwQF\n-----END PRIVATE KEY-----\n";

    #[test]
    fn ignores_surrounding_text_and_whitespace() {
        let der = |text: &[u8]| parse_key(text).map(|key| key.secret_der().to_vec());
        let utf16: Vec<u8> = [0xff, 0xfe].into_iter().chain(KEY.encode_utf16().flat_map(u16::to_le_bytes)).collect();
        let variants = [
            KEY.to_owned(),
            KEY.replace('\n', "\r\n"),
            KEY.replace('\n', "\r"),
            format!("\u{feff}Bag Attributes\n  localKeyID: 01\n\n{KEY}\n\n"),
            KEY.lines().map(|line| format!("    {line}  \n\n")).collect(),
            format!("-----BEGIN EC PARAMETERS-----\nBggq\n-----END EC PARAMETERS-----\n{KEY}"),
        ];
        for text in variants.iter().map(String::as_bytes).chain([utf16.as_slice()]) {
            assert_eq!(der(text).as_deref(), Ok(&[0, 1, 2, 3, 4, 5][..]), "{}", String::from_utf8_lossy(text));
        }
    }

    #[test]
    fn errors_name_what_was_found() {
        assert_eq!(parse_certificates(KEY.as_bytes()), Err(PemError::OtherSections(vec!["PRIVATE KEY".into()])));
        assert_eq!(parse_certificates(b""), Err(PemError::OtherSections(Vec::new())));
        assert_eq!(parse_key(&[0x30, 0x82, 4, 1, 2, 1, 0]).unwrap_err(), PemError::NotPem("der"));
        assert_eq!(parse_key(&[0x30, 0x82, 4, 1, 2, 1, 3]).unwrap_err(), PemError::NotPem("pkcs12"));
        assert_eq!(parse_key(KEY.replace("PRIVATE", "ENCRYPTED PRIVATE").as_bytes()).unwrap_err(), PemError::Encrypted);
        let old = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES\n\nAAEC\n\
            -----END RSA PRIVATE KEY-----";
        assert_eq!(parse_key(old.as_bytes()).unwrap_err(), PemError::Encrypted);
        for damaged in [KEY.replace("-----END", "--"), KEY.replace("AwQF", "Aw!F"), KEY.replace("AAEC\nAwQF\n", "")] {
            assert_eq!(parse_key(damaged.as_bytes()).unwrap_err(), PemError::Damaged, "{damaged}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200), split_at in 0..KEY.len()) {
            let text = [&KEY.as_bytes()[..split_at], &bytes, &KEY.as_bytes()[split_at..]].concat();
            drop((parse_certificates(&bytes), parse_key(&bytes), parse_certificates(&text), parse_key(&text)));
        }
    }
}
