/* The MPS2 with AN385: a Cortex-M3 that qemu emulates. The image `world` has three nodes in its RAM. */
MEMORY
{
  FLASH : ORIGIN = 0x00000000, LENGTH = 256K
  RAM : ORIGIN = 0x20000000, LENGTH = 128K
}
