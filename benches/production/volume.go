package main

// A file system of a member's own, which can freeze and fill.

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// These are the requests FIFREEZE and FITHAW, which the package unix lacks.
const (
	freezeRequest = 0xc0045877
	thawRequest   = 0xc0045878
)

// mountVolumes moves the data directories to ext4 file systems on loop devices. The logs stay outside.
func (r *run) mountVolumes() {
	mb := r.settings["disk"]
	if mb == 0 {
		return
	}
	members := r.members
	if small := r.settings["small"]; small > 0 {
		members = members[:small]
	}
	for _, m := range members {
		m.volume = r.file(m.name + "-volume")
		check(os.Mkdir(m.volume, 0o700))
		mountNew(m.volume, mb)
		m.dir = filepath.Join(m.volume, "data")
	}
}

func mountNew(at string, mb int) {
	// The loop device keeps the image, and both go away with the mount.
	image := at + ".img"
	defer os.Remove(image)
	check(os.WriteFile(image, nil, 0o600))
	check(os.Truncate(image, int64(mb)*1e6))
	// Few inodes and a small journal leave nearly all of the size to the member.
	// A lazy initialisation would write during the measurement.
	runToEnd("mkfs.ext4", "-q", "-b", "4096", "-m", "0", "-N", "4096", "-J", fmt.Sprint("size=", max(4, mb/64)),
		"-E", "lazy_itable_init=0,lazy_journal_init=0", image)
	runToEnd("mount", "-o", "loop", image, at)
}

// runToEnd keeps Ctrl-C from the command, so that no mount can appear after the clean-up.
func runToEnd(command ...string) {
	cmd := exec.Command(command[0], command[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if output, err := cmd.CombinedOutput(); err != nil {
		panic(fmt.Errorf("%s: %w: %s", command[0], err, output))
	}
}

func (m *member) removeVolume() {
	if m.volume != "" {
		// This fails if the mount did. If it fails for another reason, so does the removal.
		unix.Unmount(m.volume, unix.MNT_DETACH)
		check(os.Remove(m.volume))
	}
}

// growToLeave takes all but the given bytes of the free space for a file.
func growToLeave(file *os.File, bytes int64) {
	var disk unix.Statfs_t
	check(unix.Fstatfs(int(file.Fd()), &disk))
	if more := int64(disk.Bavail)*disk.Bsize - bytes; more > 0 {
		check(unix.Fallocate(int(file.Fd()), 0, must(file.Stat()).Size(), more))
	}
}

// freezeVolume blocks all writes of m, as fsfreeze does, and returns how long that has lasted.
// It also thaws when the run ends early, because not even SIGKILL ends a process that waits there.
func (r *run) freezeVolume(m *member, length time.Duration) time.Duration {
	volume := must(os.Open(m.volume))
	defer volume.Close()
	// Writes already wait while the request flushes the file system.
	began := time.Now()
	check(unix.IoctlSetInt(int(volume.Fd()), freezeRequest, 0))
	sleep(r.ctx, length-time.Since(began))
	check(unix.IoctlSetInt(int(volume.Fd()), thawRequest, 0))
	check(r.ctx.Err())
	return time.Since(began)
}
