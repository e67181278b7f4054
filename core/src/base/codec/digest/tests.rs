use super::*;
use bytes::Bytes;
use serde::Deserialize;
use std::boxed::Box;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashSet, VecDeque};
use std::vec;
use std::vec::Vec;

#[derive(Serialize, Deserialize)]
struct Field<T> {
    value: T,
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Wrapper(Vec<u8>);

#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "Vec<u8>", into = "Vec<u8>")]
struct Tags(HashSet<u8>);

impl From<Vec<u8>> for Tags {
    fn from(tags: Vec<u8>) -> Self {
        Self(tags.into_iter().collect())
    }
}

impl From<Tags> for Vec<u8> {
    fn from(tags: Tags) -> Self {
        tags.0.into_iter().collect()
    }
}

/// Serde cannot tell this from a struct with a vector.
#[derive(Deserialize)]
struct Handwritten(Tags);

impl Serialize for Handwritten {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_newtype_struct("Handwritten", &Vec::from(self.0.clone()))
    }
}

/// Whether `digest`, `state_digest` and `stored_digest` notice the order of the items.
fn sees_order<T: Serialize + DeserializeOwned>(make: fn([u32; 3]) -> T) -> [bool; 3] {
    [digest::<T>, state_digest, stored_digest].map(|hash| hash(&make([3, 1, 2])) != hash(&make([3, 2, 1])))
}

#[test]
fn order_counts_in_lists_wherever_they_are() {
    assert_eq!(sees_order(Vec::from), [true; 3]);
    assert_eq!(sees_order(VecDeque::from), [true; 3]);
    assert_eq!(sees_order(Box::<[u32]>::from), [true; 3]);
    assert_eq!(sees_order(|items| Field { value: Some([(0, items.to_vec())]) }), [true; 3]);
    assert_eq!(sees_order(|items| BTreeMap::from([(0, Ok::<_, ()>(items.to_vec()))])), [true; 3]);
    assert_ne!(digest("pay 19"), digest("pay 91"));
}

#[test]
fn order_counts_in_no_other_collection() {
    assert_eq!(sees_order(BinaryHeap::from), [false; 3]);
    assert_eq!(fingerprint(&vec![1, 2]), fingerprint(&vec![2, 1]));
    assert_eq!(digest(&(f64::NAN, 0.0)), digest(&(-f64::NAN, -0.0)));
}

#[test]
fn vector_that_is_made_from_a_hash_set_has_no_order() {
    for hash in [digest, state_digest, stored_digest] {
        let hashes = (0..100).map(|_| hash(&(Tags::from(vec![1, 2]), Handwritten(Tags::from(vec![1, 2])))));
        assert_eq!(BTreeSet::from_iter(hashes).len(), 1);
    }
    for hash in [state_digest, stored_digest] {
        let [one, other] = [(); 2].map(|()| hash(&vec![Handwritten(Tags((0..50).collect()))]));
        assert_eq!(one, other);
    }
    assert!(crate::codec::round_trip(&Tags((0..50).collect())).is_ok());
}

#[test]
fn equal_encodings_have_equal_digests() {
    for len in 0..20 {
        let bytes = Vec::from_iter(0..len);
        let expected = stored_digest(&(1_u8, bytes.clone(), 2_u8));
        assert_eq!(stored_digest(&(1_u8, Bytes::from(bytes.clone()), 2_u8)), expected);
        assert_eq!(stored_digest(&(1_u8, Wrapper(bytes), 2_u8)), expected);
    }
    assert_eq!(digest(&(7_u16, -7_i16)), digest(&(Field { value: 7_u128 }, (), -7_i128)));
    assert_eq!(digest("1 of 1234567"), digest(&format_args!("{:?} of {:?}", 1, 1_234_567)));
}

#[test]
fn values_that_differ_a_little_have_other_digests() {
    let digests = [
        digest(&BTreeMap::from([(1, 2), (3, 4)])),
        digest(&BTreeMap::from([(1, 4), (3, 2)])),
        digest(&vec![vec![1, 2], vec![3]]),
        digest(&vec![vec![1], vec![2, 3]]),
        digest(&vec![0, 0]),
        digest(&vec![0]),
        digest(&("ab", "c")),
        digest(&("a", "bc")),
        digest(&("a", "\0bc")),
        digest(&Ok::<u8, u8>(7)),
        digest(&Err::<u8, u8>(7)),
    ];
    assert_eq!(BTreeSet::from(digests).len(), digests.len());
}

#[test]
fn digest_is_stable() {
    let set = BTreeSet::from([Some(-2_i32), None]);
    assert_eq!(digest(&(1_u8, "nine bytes", set, 0.5_f32)), 9_844_374_464_159_332_485);
    assert_eq!(digest(&vec![5, 6]), digest(&(5, 6, 0, 2)));
}

#[derive(Serialize, Deserialize)]
enum Variant {
    Unit,
    Newtype(u16),
    Tuple(i8, char),
    Struct { name: std::string::String },
}

fn stored_hashes<T: Serialize + DeserializeOwned>(value: &T) -> [u64; 2] {
    [stored_digest(value), fingerprint(value)]
}

/// Redb stores the `stored_digest` of each row, and a cached reply has its `fingerprint`.
#[test]
fn stored_hashes_have_their_golden_values() {
    let hashes = [
        stored_hashes(&((), true, 200_u8, 300_u16, 70_000_u32, u64::MAX, u128::MAX - 1)),
        stored_hashes(&(-1_i8, -300_i16, i32::MIN, i64::MAX, i128::MIN)),
        stored_hashes(&(0.5_f32, -0.0_f64, f64::NAN, 'ß')),
        stored_hashes(&["", "größe", "more than sixteen bytes"].map(std::string::String::from)),
        stored_hashes(&[None, Some(None), Some(Some(0_u32))]),
        stored_hashes(&(Variant::Unit, Variant::Newtype(7), Variant::Tuple(-7, 'x'))),
        stored_hashes(&Field { value: Box::new(Variant::Struct { name: "name".into() }) }),
        stored_hashes(&(Vec::from_iter(0..20_u8), Bytes::from_static(b"bytes"), Wrapper(vec![3, 1, 2]))),
        stored_hashes(&Field { value: vec![vec![3_u32, 1], vec![], vec![2]] }),
        stored_hashes(&VecDeque::from([3_u32, 1, 2])),
        stored_hashes(&(
            BTreeSet::from([3_u32, 1, 2]),
            BTreeMap::from([(1_u8, vec![5_u32, 4]), (2, vec![])]),
        )),
        stored_hashes(&(HashSet::<u32>::from_iter(0..50), BinaryHeap::from([3_u32, 1, 2]))),
        stored_hashes(&Tags((0..50).collect())),
        stored_hashes(&Handwritten(Tags((0..50).collect()))),
        stored_hashes(&core::time::Duration::new(5, 6)),
    ];
    let golden = [
        [0x6120_1546_DBBD_251E, 0x6120_1546_DBBD_251E],
        [0x6BF0_D391_4BD4_9083, 0x6BF0_D391_4BD4_9083],
        [0x1847_F8E6_4941_1572, 0x1847_F8E6_4941_1572],
        [0xFF36_F80E_9224_AD83, 0xFF36_F80E_9224_AD83],
        [0x6F12_D8AF_F55D_3934, 0x6F12_D8AF_F55D_3934],
        [0xDF97_F71B_BEF3_CBA9, 0x65CE_FC15_74A2_DE2D],
        [0x6712_9238_CBBD_6A19, 0xB7FB_F3F1_ACFD_6B9C],
        [0x29A5_EB42_91CF_B242, 0xC055_BDB3_49E3_B865],
        [0x3EAF_2E06_6E78_395B, 0x21D2_666E_D9EC_A891],
        [0xE945_82DC_B73B_31D4, 0x8DC0_B673_4339_B45A],
        [0xC5B4_2D0F_04B8_BAF5, 0x5F0A_7304_2FA0_E3C0],
        [0x99FE_4016_A33C_63B9, 0x99FE_4016_A33C_63B9],
        [0xC0BF_D81C_0358_06F1, 0x5B2A_844D_E2E2_0578],
        [0xC0BF_D81C_0358_06F1, 0x5B2A_844D_E2E2_0578],
        [0x87AA_963B_84A0_9FD2, 0x28A0_45F4_7139_DB31],
    ];
    assert_eq!(hashes, golden);
}
