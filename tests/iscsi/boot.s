# Boot sector for a diskless machine. Prints block 1 of the volume on the second serial port, writes it to
# block 2 through the BIOS disk services, and resets the machine.
# Assembled by scripts/iscsi-suite.

	.code16
	.globl	_start

	.set	PORT, 0x2F8		# the second serial port; the firmware uses the first
	.set	TEXT, 0x8000		# read buffer

_start:	ljmp	$0, $begin
begin:	xorw	%ax, %ax
	movw	%ax, %ds
	movw	%ax, %ss
	movw	$_start, %sp
	movb	%dl, drive
	movb	$0x42, %ah		# extended read
	movw	$from, %si
	call	disk
	movw	$TEXT, %si
	call	say
	movb	$0x43, %ah		# extended write, without verification
	movw	$to, %si
	call	disk
	movw	$done, %si
	call	say
reset:	movb	$0xFE, %al		# by the keyboard controller
	outb	%al, $0x64
1:	hlt
	jmp	1b

# Calls disk service AH with the packet at SI. The carry flag indicates failure.
disk:	movb	drive, %dl
	xorb	%al, %al
	int	$0x13
	jnc	1f
	movw	$failed, %si
	call	say
	jmp	reset
1:	ret

# Prints the NUL-terminated string at SI.
say:	lodsb
	testb	%al, %al
	jz	2f
	movb	%al, %ah
	movw	$PORT + 5, %dx
1:	inb	%dx, %al		# wait until the transmitter is ready
	testb	$0x20, %al
	jz	1b
	movb	%ah, %al
	movw	$PORT, %dx
	outb	%al, %dx
	jmp	say
2:	ret

drive:	.byte	0
done:	.asciz	" was read and written\r\n"
failed:	.asciz	" disk service failed\r\n"

# Disk address packets: size, block count, buffer offset and segment, and first block.
	.balign	4
from:	.word	16, 1, TEXT, 0
	.quad	1
to:	.word	16, 1, TEXT, 0
	.quad	2

	.org	510
	.word	0xAA55
