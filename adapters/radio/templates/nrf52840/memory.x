/* The last 256 kB of flash hold the records: see `RECORDS` in src/lib.rs. */
MEMORY {
  FLASH : ORIGIN = 0x00000000, LENGTH = 768K
  RAM : ORIGIN = 0x20000000, LENGTH = 256K
}
