//! The few calls of RocksDB's C API (`rocksdb/c.h`) that the load needs.
#![allow(dead_code, reason = "each of the two programs makes only some of the calls")]

use std::ffi::{CStr, CString, c_char, c_void};
use std::ptr::null_mut;

use crate::Result;

type Handle = *mut c_void;
type ErrorOut = *mut *mut c_char;

#[link(name = "rocksdb")]
unsafe extern "C" {
    fn rocksdb_options_create() -> Handle;
    fn rocksdb_options_destroy(options: Handle);
    fn rocksdb_get_options_from_string(base: Handle, text: *const c_char, new: Handle, error: ErrorOut);
    fn rocksdb_readoptions_create() -> Handle;
    fn rocksdb_readoptions_destroy(options: Handle);
    fn rocksdb_writeoptions_create() -> Handle;
    fn rocksdb_writeoptions_destroy(options: Handle);
    fn rocksdb_open(options: Handle, path: *const c_char, error: ErrorOut) -> Handle;
    fn rocksdb_close(db: Handle);
    fn rocksdb_get(
        db: Handle,
        options: Handle,
        key: *const u8,
        len: usize,
        out: *mut usize,
        error: ErrorOut,
    ) -> *mut u8;
    fn rocksdb_write(db: Handle, options: Handle, batch: Handle, error: ErrorOut);
    fn rocksdb_flush_wal(db: Handle, sync: u8, error: ErrorOut);
    fn rocksdb_writebatch_create() -> Handle;
    fn rocksdb_writebatch_destroy(batch: Handle);
    fn rocksdb_writebatch_put(batch: Handle, key: *const u8, key_len: usize, value: *const u8, len: usize);
    fn rocksdb_writebatch_delete(batch: Handle, key: *const u8, key_len: usize);
    fn rocksdb_create_iterator(db: Handle, options: Handle) -> Handle;
    fn rocksdb_iter_destroy(iterator: Handle);
    fn rocksdb_iter_seek(iterator: Handle, key: *const u8, len: usize);
    fn rocksdb_iter_valid(iterator: Handle) -> u8;
    fn rocksdb_iter_next(iterator: Handle);
    fn rocksdb_iter_key(iterator: Handle, len: *mut usize) -> *const u8;
    fn rocksdb_iter_value(iterator: Handle, len: *mut usize) -> *const u8;
    fn rocksdb_iter_get_error(iterator: Handle, error: ErrorOut);
    fn rocksdb_free(memory: *mut c_void);
}

/// The store's memtables, first level and filters. The block cache gets the rest of the memory.
pub(crate) fn options(memtable: usize) -> String {
    let cache = 6 * memtable;
    format!(
        "create_if_missing=true;error_if_exists=true;compression=kNoCompression;max_background_jobs=3;\
         write_buffer_size={memtable};max_write_buffer_number=3;allow_concurrent_memtable_write=false;\
         memtable_prefix_bloom_size_ratio=0.02;memtable_whole_key_filtering=true;\
         level0_file_num_compaction_trigger=8;max_bytes_for_level_base=536870912;level_compaction_dynamic_level_bytes=true;\
         block_based_table_factory={{block_cache={cache};filter_policy=bloomfilter:10:false;checksum=kXXH3}};"
    )
}

/// An open database. Its handles are valid until it is dropped.
pub(crate) struct Database {
    db: Handle,
    reading: Handle,
    writing: Handle,
}

impl Database {
    /// `options` has the syntax of `GetOptionsFromString`.
    pub(crate) fn open(path: &str, options: &str) -> Result<Database> {
        let (path, text) = (CString::new(path)?, CString::new(options)?);
        // SAFETY: both strings outlive the calls, and the options are destroyed after their last use.
        unsafe {
            let (base, options) = (rocksdb_options_create(), rocksdb_options_create());
            let db = checked(|error| rocksdb_get_options_from_string(base, text.as_ptr(), options, error))
                .and_then(|()| checked(|error| rocksdb_open(options, path.as_ptr(), error)));
            rocksdb_options_destroy(base);
            rocksdb_options_destroy(options);
            Ok(Database {
                db: db?,
                reading: rocksdb_readoptions_create(),
                writing: rocksdb_writeoptions_create(),
            })
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut len = 0;
        // SAFETY: the result is null, or an allocation of `len` bytes that the caller must free.
        unsafe {
            let value = checked(|error| {
                rocksdb_get(self.db, self.reading, key.as_ptr(), key.len(), &mut len, error)
            })?;
            let copy = (!value.is_null()).then(|| std::slice::from_raw_parts(value, len).to_vec());
            rocksdb_free(value.cast());
            Ok(copy)
        }
    }

    /// Up to `limit` rows, which must be at least 1.
    pub(crate) fn scan(&self, from: &[u8], limit: usize) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        // SAFETY: a valid iterator has a key and a value, which are copied before it moves. It is destroyed after its last use.
        unsafe {
            let (iterator, mut rows, mut len) =
                (rocksdb_create_iterator(self.db, self.reading), Vec::new(), 0);
            rocksdb_iter_seek(iterator, from.as_ptr(), from.len());
            while rocksdb_iter_valid(iterator) != 0 {
                let key = std::slice::from_raw_parts(rocksdb_iter_key(iterator, &mut len), len).to_vec();
                rows.push((
                    key,
                    std::slice::from_raw_parts(rocksdb_iter_value(iterator, &mut len), len).to_vec(),
                ));
                if rows.len() == limit {
                    break;
                }
                rocksdb_iter_next(iterator);
            }
            let status = checked(|error| rocksdb_iter_get_error(iterator, error));
            rocksdb_iter_destroy(iterator);
            status.map(|()| rows)
        }
    }

    /// Writes and deletes rows atomically, without a sync.
    pub(crate) fn write<'a>(&self, rows: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>) -> Result<()> {
        // SAFETY: the batch copies each key and value, and is destroyed after its last use.
        unsafe {
            let batch = rocksdb_writebatch_create();
            for (key, value) in rows {
                match value {
                    Some(value) => {
                        rocksdb_writebatch_put(batch, key.as_ptr(), key.len(), value.as_ptr(), value.len())
                    }
                    None => rocksdb_writebatch_delete(batch, key.as_ptr(), key.len()),
                }
            }
            let written = checked(|error| rocksdb_write(self.db, self.writing, batch, error));
            rocksdb_writebatch_destroy(batch);
            written
        }
    }

    pub(crate) fn sync(&self) -> Result<()> {
        // SAFETY: the database is open.
        unsafe { checked(|error| rocksdb_flush_wal(self.db, 1, error)) }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // SAFETY: nothing uses the handles afterwards.
        unsafe {
            rocksdb_close(self.db);
            rocksdb_readoptions_destroy(self.reading);
            rocksdb_writeoptions_destroy(self.writing);
        }
    }
}

/// # Safety
///
/// `call` must leave its argument alone, or store a C string from RocksDB's allocator there.
unsafe fn checked<T>(call: impl FnOnce(ErrorOut) -> T) -> Result<T> {
    let mut error = null_mut();
    let result = call(&mut error);
    if error.is_null() {
        return Ok(result);
    }
    // SAFETY: the caller vouches for the string, which is copied before it is freed.
    unsafe {
        let message = format!("RocksDB: {}", CStr::from_ptr(error).to_string_lossy());
        rocksdb_free(error.cast());
        Err(message.into())
    }
}
