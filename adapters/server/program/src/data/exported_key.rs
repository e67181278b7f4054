//! The lines of `quorate export`.

use serde::{Deserialize, Serialize};

/// A key with its value, encoded as one line of JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportedKey {
    /// Number of the key's database.
    #[serde(default, skip_serializing_if = "is_default")]
    pub database: u8,
    /// The name of the key. In JSON it is a string, or `{"base64": ...}` if it is not UTF-8.
    #[serde(with = "text_or_base64")]
    pub key: Vec<u8>,
    /// Encoded in JSON like the key.
    #[serde(with = "text_or_base64")]
    pub value: Vec<u8>,
    /// True if the value is a collection, in the format of `DUMP`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dump: bool,
    /// True if the value holds further elements of the collection on the previous line.
    #[serde(default, skip_serializing_if = "is_default")]
    pub continues: bool,
    /// Unix time in milliseconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expires_at: Option<u64>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Encodes bytes as text, or as Base64 if they are not UTF-8.
mod text_or_base64 {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::borrow::Cow;

    #[derive(Serialize, Deserialize)]
    #[serde(untagged, expecting = "a key and a value must be text, or of the form {\"base64\":\"...\"}")]
    enum Form<'b> {
        Text(Cow<'b, str>),
        Binary { base64: String },
    }

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        let text = str::from_utf8(bytes).map(|text| Form::Text(text.into()));
        text.unwrap_or_else(|_| Form::Binary { base64: STANDARD.encode(bytes) }).serialize(serializer)
    }

    pub(super) fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        match Form::deserialize(deserializer)? {
            Form::Text(text) => Ok(text.into_owned().into_bytes()),
            Form::Binary { base64 } => STANDARD.decode(base64).map_err(D::Error::custom),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ExportedKey;

    #[test]
    fn line_has_text_or_base64() {
        let key = b"key".to_vec();
        let value = vec![0xFF, 0];
        let exported =
            ExportedKey { database: 3, key, value, dump: false, continues: false, expires_at: None };
        let line = serde_json::to_string(&exported).expect("a JSON form");
        assert_eq!(line, r#"{"database":3,"key":"key","value":{"base64":"/wA="}}"#);
        assert_eq!(serde_json::from_str::<ExportedKey>(&line).expect("the same"), exported);
    }
}
