//! Fuzzes the lines that `quorate import` reads. A key that is exported again is the same.

use quorate_server::ExportedKey;

/// The input is a line.
pub fn run(bytes: &[u8]) {
    let Ok(key) = serde_json::from_slice::<ExportedKey>(bytes) else { return };
    let line = serde_json::to_string(&key).expect("a JSON form");
    assert!(!line.contains('\n'), "{line}");
    assert_eq!(serde_json::from_str::<ExportedKey>(&line).expect("an exported line"), key);
}
