//! The metadata of an object store: buckets with quotas, uploads in parts, shared copies and a trash.

use crate::{Service, has};
use arbitrary::{Arbitrary, Unstructured};
use quorate::{EntryMeta, State, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

const MAX_NAME_BYTES: usize = 63;
const MAX_KEY_BYTES: usize = 1024;
const MAX_PARTS: u16 = 10_000;
const MAX_TIMEOUT_SECS: u32 = 7 * 24 * 3600;
const TRASH_RETENTION: Duration = Duration::from_secs(60);

/// A request to the store. The store issues the IDs of buckets, uploads and trash entries.
#[derive(Arbitrary, Clone, Debug, Deserialize, Serialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Command {
    /// Creates a bucket and returns its ID. Names are unique, regardless of case.
    CreateBucket { name: String, quota_bytes: u64 },
    /// Deletes a bucket that has no objects, no uploads and no trash.
    DeleteBucket { bucket: u64 },
    /// Changes the quota, which has to cover all objects and uploaded parts.
    SetQuota { bucket: u64, quota_bytes: u64 },
    /// Starts an upload and returns its ID. The upload is aborted after the timeout.
    StartUpload { bucket: u64, key: String, timeout_secs: u32 },
    /// Adds or replaces a part. Parts are numbered from 1.
    PutPart { upload: u64, number: u16, bytes: u64 },
    /// Joins parts without gaps into an object, which replaces any object with the same key.
    CompleteUpload { upload: u64 },
    /// Discards an upload and its parts.
    AbortUpload { upload: u64 },
    /// Copies an object within its bucket. Both share their data, and both count against the quota.
    Copy { bucket: u64, from: String, to: String },
    /// Moves an object to the trash, where it needs no quota, and returns the ID of the trash entry.
    Delete { bucket: u64, key: String },
    /// Takes an object out of the trash, unless its key is in use.
    Restore { trashed: u64 },
}

/// The reason why a command has changed nothing.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub enum Refusal {
    /// A name, a key or a number is out of range.
    InvalidArgument,
    /// The bucket, object, upload or trash entry does not exist.
    NotFound,
    /// The name or the key is in use.
    AlreadyExists,
    /// The bucket has objects, uploads or trash.
    NotEmpty,
    /// The bucket would use more than its quota.
    QuotaExceeded,
    /// The upload has no parts, or a gap between them.
    MissingPart,
}

/// The ID of the bucket, upload or trash entry that a command has created, if any.
pub type Reply = Result<Option<u64>, Refusal>;

/// All buckets, and the blobs that hold the data of their objects.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct ObjectStore {
    last_id: u64,
    buckets: BTreeMap<u64, Bucket>,
    uploads: BTreeMap<u64, Upload>,
    trash: BTreeMap<u64, Trashed>,
    /// For each blob, the number of objects that refer to it, including those in the trash.
    references: BTreeMap<u64, usize>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
struct Bucket {
    name: String,
    quota_bytes: u64,
    stored_bytes: u64,
    reserved_bytes: u64,
    objects: BTreeMap<String, Object>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Object {
    blob: u64,
    bytes: u64,
}

#[derive(Debug, Deserialize, Serialize)]
struct Upload {
    bucket: u64,
    key: String,
    parts: BTreeMap<u16, u64>,
    expires: Timestamp,
}

#[derive(Debug, Deserialize, Serialize)]
struct Trashed {
    bucket: u64,
    key: String,
    object: Object,
    expires: Timestamp,
}

impl State for ObjectStore {
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Reply {
        match command {
            Command::CreateBucket { name, quota_bytes } => self.create_bucket(name, *quota_bytes),
            Command::DeleteBucket { bucket } => self.delete_bucket(*bucket),
            Command::SetQuota { bucket, quota_bytes } => self.set_quota(*bucket, *quota_bytes),
            Command::StartUpload { bucket, key, timeout_secs } => {
                self.start_upload(entry.time, *bucket, key, *timeout_secs)
            }
            Command::PutPart { upload, number, bytes } => self.put_part(*upload, *number, *bytes),
            Command::CompleteUpload { upload } => self.complete_upload(*upload),
            Command::AbortUpload { upload } => self.abort_upload(*upload),
            Command::Copy { bucket, from, to } => self.copy(*bucket, from, to),
            Command::Delete { bucket, key } => self.delete(entry.time, *bucket, key),
            Command::Restore { trashed } => self.restore_object(*trashed),
        }
    }

    fn deadline(&self) -> Option<Timestamp> {
        let upload = self.uploads.values().map(|upload| upload.expires).min();
        let trash = self.trash.values().map(|trashed| trashed.expires).min();
        if has(8) { upload.or(trash) } else { upload.into_iter().chain(trash).min() }
    }

    fn tick(&mut self, entry: EntryMeta) {
        for (_, upload) in self.uploads.extract_if(.., |_, upload| upload.expires <= entry.time) {
            if let Some(bucket) = self.buckets.get_mut(&upload.bucket) {
                bucket.reserved_bytes -= upload.bytes();
            }
        }

        for (_, trashed) in self.trash.extract_if(.., |_, trashed| trashed.expires <= entry.time) {
            if has(9) {
                self.references.remove(&trashed.object.blob);
            } else {
                release(&mut self.references, trashed.object.blob);
            }
        }
    }
}

impl ObjectStore {
    fn create_bucket(&mut self, name: &str, quota_bytes: u64) -> Reply {
        require((1..=MAX_NAME_BYTES).contains(&name.len()), Refusal::InvalidArgument)?;
        let lowercase = name.to_ascii_lowercase();
        let wanted = if has(1) { name } else { &lowercase };
        require(self.buckets.values().all(|bucket| bucket.name != wanted), Refusal::AlreadyExists)?;

        let id = self.next_id();
        self.buckets.insert(id, Bucket { name: lowercase, quota_bytes, ..Bucket::default() });
        Ok(Some(id))
    }

    fn delete_bucket(&mut self, id: u64) -> Reply {
        let bucket = self.buckets.get(&id).ok_or(Refusal::NotFound)?;
        let has_uploads =
            if has(2) { bucket.reserved_bytes > 0 } else { self.uploads.values().any(|u| u.bucket == id) };
        let has_trash = self.trash.values().any(|trashed| trashed.bucket == id);
        require(bucket.objects.is_empty() && !has_uploads && !has_trash, Refusal::NotEmpty)?;

        self.buckets.remove(&id);
        Ok(None)
    }

    fn set_quota(&mut self, id: u64, quota_bytes: u64) -> Reply {
        let bucket = self.buckets.get_mut(&id).ok_or(Refusal::NotFound)?;
        let used_bytes = if has(3) { bucket.stored_bytes } else { bucket.used_bytes() };
        require(used_bytes <= quota_bytes, Refusal::QuotaExceeded)?;

        bucket.quota_bytes = quota_bytes;
        Ok(None)
    }

    fn start_upload(&mut self, now: Timestamp, bucket: u64, key: &str, timeout_secs: u32) -> Reply {
        require((1..=MAX_KEY_BYTES).contains(&key.len()), Refusal::InvalidArgument)?;
        require((1..=MAX_TIMEOUT_SECS).contains(&timeout_secs), Refusal::InvalidArgument)?;
        require(self.buckets.contains_key(&bucket), Refusal::NotFound)?;

        let id = self.next_id();
        let expires = now.after(Duration::from_secs(timeout_secs.into()));
        self.uploads.insert(id, Upload { bucket, key: key.into(), parts: BTreeMap::new(), expires });
        Ok(Some(id))
    }

    fn put_part(&mut self, id: u64, number: u16, bytes: u64) -> Reply {
        require((1..=MAX_PARTS).contains(&number), Refusal::InvalidArgument)?;
        let upload = self.uploads.get_mut(&id).ok_or(Refusal::NotFound)?;
        let bucket = self.buckets.get_mut(&upload.bucket).ok_or(Refusal::NotFound)?;
        let old_bytes = if has(4) { 0 } else { upload.parts.get(&number).copied().unwrap_or(0) };
        bucket.require_space(bytes, old_bytes)?;

        bucket.reserved_bytes = bucket.reserved_bytes - old_bytes + bytes;
        upload.parts.insert(number, bytes);
        Ok(None)
    }

    fn complete_upload(&mut self, id: u64) -> Reply {
        let upload = self.uploads.get(&id).ok_or(Refusal::NotFound)?;
        let bucket = self.buckets.get_mut(&upload.bucket).ok_or(Refusal::NotFound)?;
        let last_number = upload.parts.keys().next_back().ok_or(Refusal::MissingPart)?;
        require(usize::from(*last_number) == upload.parts.len(), Refusal::MissingPart)?;

        let object = Object { blob: id, bytes: upload.bytes() };
        bucket.reserved_bytes -= object.bytes;
        self.references.insert(object.blob, 1);
        let replaced = bucket.insert(&upload.key, object);
        if let Some(replaced) = replaced
            && !has(6)
        {
            release(&mut self.references, replaced.blob);
        }

        self.uploads.remove(&id);
        Ok(None)
    }

    fn abort_upload(&mut self, id: u64) -> Reply {
        let upload = self.uploads.remove(&id).ok_or(Refusal::NotFound)?;
        if let Some(bucket) = self.buckets.get_mut(&upload.bucket) {
            bucket.reserved_bytes -= upload.bytes();
        }
        Ok(None)
    }

    fn copy(&mut self, id: u64, from: &str, to: &str) -> Reply {
        require((1..=MAX_KEY_BYTES).contains(&to.len()), Refusal::InvalidArgument)?;
        let bucket = self.buckets.get_mut(&id).ok_or(Refusal::NotFound)?;
        let object = *bucket.objects.get(from).ok_or(Refusal::NotFound)?;
        bucket.require_space(object.bytes, bucket.objects.get(to).map_or(0, |old| old.bytes))?;

        let replaced = bucket.insert(to, object);
        if !has(7) {
            retain(&mut self.references, object.blob);
        }
        if let Some(replaced) = replaced {
            release(&mut self.references, replaced.blob);
        }
        if has(7) {
            retain(&mut self.references, object.blob);
        }
        Ok(None)
    }

    fn delete(&mut self, now: Timestamp, id: u64, key: &str) -> Reply {
        let bucket = self.buckets.get_mut(&id).ok_or(Refusal::NotFound)?;
        let object = bucket.objects.remove(key).ok_or(Refusal::NotFound)?;
        bucket.stored_bytes -= object.bytes;

        let trashed = self.next_id();
        let expires = now.after(TRASH_RETENTION);
        self.trash.insert(trashed, Trashed { bucket: id, key: key.into(), object, expires });
        Ok(Some(trashed))
    }

    fn restore_object(&mut self, id: u64) -> Reply {
        let trashed = self.trash.get(&id).ok_or(Refusal::NotFound)?;
        let bucket = self.buckets.get_mut(&trashed.bucket).ok_or(Refusal::NotFound)?;
        require(has(10) || !bucket.objects.contains_key(&trashed.key), Refusal::AlreadyExists)?;
        bucket.require_space(trashed.object.bytes, 0)?;

        bucket.insert(&trashed.key, trashed.object);
        self.trash.remove(&id);
        Ok(None)
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl Bucket {
    /// Stores an object, and returns the object that it replaces.
    fn insert(&mut self, key: &str, object: Object) -> Option<Object> {
        let replaced = self.objects.insert(key.into(), object);
        self.stored_bytes -= replaced.map_or(0, |old| old.bytes);
        self.stored_bytes += object.bytes;
        replaced
    }

    fn require_space(&self, added_bytes: u64, freed_bytes: u64) -> Result<(), Refusal> {
        let kept_bytes = self.used_bytes() - freed_bytes;
        let total = if has(5) { Some(kept_bytes + added_bytes) } else { kept_bytes.checked_add(added_bytes) };
        require(total.is_some_and(|total| total <= self.quota_bytes), Refusal::QuotaExceeded)
    }

    fn used_bytes(&self) -> u64 {
        self.stored_bytes + self.reserved_bytes
    }
}

impl Upload {
    fn bytes(&self) -> u64 {
        self.parts.values().sum()
    }
}

fn require(condition: bool, refusal: Refusal) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(refusal) }
}

fn retain(references: &mut BTreeMap<u64, usize>, blob: u64) {
    references.entry(blob).and_modify(|count| *count += 1);
}

fn release(references: &mut BTreeMap<u64, usize>, blob: u64) {
    references.entry(blob).and_modify(|count| *count -= 1);
    if references.get(&blob) == Some(&0) {
        references.remove(&blob);
    }
}

impl Service for ObjectStore {
    const MISTAKES: [&str; 10] = [
        "a name is compared before it is lowercased",
        "deleting a bucket overlooks an upload without data",
        "a new quota ignores uploaded parts",
        "a replaced part stays reserved",
        "the quota check overflows",
        "an upload leaks the blob that it replaces",
        "a copy onto itself frees its blob",
        "the deadline of an upload hides that of the trash",
        "expired trash frees a shared blob",
        "a restore overwrites a newer object",
    ];

    fn is_valid(&self) -> bool {
        let buckets_are_valid = self.buckets.iter().all(|(id, bucket)| {
            let uploads = self.uploads.values().filter(|upload| upload.bucket == *id);
            bucket.reserved_bytes == uploads.map(Upload::bytes).sum::<u64>()
                && bucket.stored_bytes == bucket.objects.values().map(|object| object.bytes).sum::<u64>()
                && bucket.used_bytes() <= bucket.quota_bytes
                && self.buckets.values().filter(|other| other.name == bucket.name).count() == 1
        });

        let mut references = BTreeMap::new();
        let objects = self.buckets.values().flat_map(|bucket| bucket.objects.values());
        for object in objects.chain(self.trash.values().map(|trashed| &trashed.object)) {
            *references.entry(object.blob).or_default() += 1;
        }

        buckets_are_valid
            && references == self.references
            && self.uploads.values().all(|upload| self.buckets.contains_key(&upload.bucket))
            && self.trash.values().all(|trashed| self.buckets.contains_key(&trashed.bucket))
    }

    fn generate(input: &mut Unstructured<'_>) -> arbitrary::Result<Command> {
        let bucket = |input: &mut Unstructured<'_>| input.int_in_range(1..=2);
        let id = |input: &mut Unstructured<'_>| input.int_in_range(2..=5);
        let quota = |input: &mut Unstructured<'_>| input.int_in_range(0..=100);
        let name = |input: &mut Unstructured<'_>| input.choose(&["logs", "Photos"]).map(ToString::to_string);
        let key = |input: &mut Unstructured<'_>| input.choose(&["a", "b"]).map(ToString::to_string);

        Ok(match input.int_in_range(0..=9)? {
            0 => Command::CreateBucket { name: name(input)?, quota_bytes: quota(input)? },
            1 => Command::DeleteBucket { bucket: bucket(input)? },
            2 => Command::SetQuota { bucket: bucket(input)?, quota_bytes: quota(input)? },
            3 => Command::StartUpload {
                bucket: bucket(input)?,
                key: key(input)?,
                timeout_secs: input.int_in_range(1..=120)?,
            },
            4 => Command::PutPart {
                upload: id(input)?,
                number: input.int_in_range(1..=2)?,
                bytes: input.choose(&[0, 1, 10, 25, 40, u64::MAX]).copied()?,
            },
            5 => Command::CompleteUpload { upload: id(input)? },
            6 => Command::AbortUpload { upload: id(input)? },
            7 => Command::Copy { bucket: bucket(input)?, from: key(input)?, to: key(input)? },
            8 => Command::Delete { bucket: bucket(input)?, key: key(input)? },
            _ => Command::Restore { trashed: id(input)? },
        })
    }
}
