//! Prepares PEM files for parsers, and recognizes other formats. Pure.

/// The first byte of certificates and keys in DER format.
const DER_SEQUENCE: u8 = 0x30;

/// The text of a PEM file. The error is a reason for messages.
///
/// Parsers silently skip a section that does not begin its line. That happens after a byte order mark, and where files were joined
/// without a line end.
pub fn text(file: &[u8]) -> Result<String, String> {
    let text = String::from_utf8_lossy(file);
    if text.contains("-----BEGIN ") {
        return Ok(text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN "));
    }

    if text.contains("B\0E\0G\0I\0N") {
        return Err(
            "is UTF-16 text, but PEM must be ASCII or UTF-8; convert it with `iconv -f UTF-16 -t UTF-8`"
                .to_owned(),
        );
    }
    if file.first() == Some(&DER_SEQUENCE) && !file.is_ascii() {
        return Err("has the binary format DER or PKCS #12; convert it to PEM with `openssl x509 -inform DER`, `openssl pkey -inform DER` or `openssl pkcs12`".to_owned());
    }
    Ok(text.into_owned())
}
