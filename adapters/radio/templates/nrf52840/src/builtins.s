// Small versions of routines that the compiler calls (Run-time ABI for the Arm Architecture, 5.2 and 5.3.4).
// Those of Rust are unrolled for speed, and take 4 kB more. For Cortex-M3 and later, which load
// unaligned words.

.macro function names:vararg
.irp name, \names
    .global \name
    .thumb_func
\name:
.endr
.endm

.pushsection .text.builtins, "ax"

// r0: destination, r1: source, r2: length.
function __aeabi_memmove, __aeabi_memmove4, __aeabi_memmove8
    cmp r0, r1
    bls 2f
1:  cbz r2, 4f              // backwards, by bytes
    subs r2, #1
    ldrb r3, [r1, r2]
    strb r3, [r0, r2]
    b 1b

function __aeabi_memcpy, __aeabi_memcpy4, __aeabi_memcpy8
2:  subs r2, #4             // forwards, by words
    ittt hs
    ldrhs r3, [r1], #4
    strhs r3, [r0], #4
    bhs 2b
    adds r2, #4
3:  cbz r2, 4f              // and the rest by bytes
    subs r2, #1
    ldrb r3, [r1], #1
    strb r3, [r0], #1
    b 3b
4:  bx lr

// r0: destination, r1: length, r2: value.
function __aeabi_memclr, __aeabi_memclr4, __aeabi_memclr8
    movs r2, #0
function __aeabi_memset, __aeabi_memset4, __aeabi_memset8
1:  cbz r1, 2f
    subs r1, #1
    strb r2, [r0, r1]
    b 1b
2:  bx lr

// Divides r1:r0 by r3:r2, one bit at a time. Returns the quotient in r1:r0, and the remainder in r3:r2.
function __aeabi_uldivmod
    push {r4-r6, lr}
    movs r4, #0
    movs r5, #0
    movs r6, #64
1:  adds r0, r0, r0         // shifts the next bit into the remainder r5:r4, which never exceeds the dividend
    adcs r1, r1, r1
    adcs r4, r4, r4
    adcs r5, r5, r5
    subs r12, r4, r2
    sbcs lr, r5, r3
    ittt hs
    movhs r4, r12
    movhs r5, lr
    addhs r0, #1
    subs r6, #1
    bne 1b
    mov r2, r4
    mov r3, r5
    pop {r4-r6, pc}

.popsection
.purgem function
