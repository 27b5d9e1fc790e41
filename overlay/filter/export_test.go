package filter

import "time"

// ExpireObstacles makes the next call of Obstacles read the firewall again.
func (f *Backend) ExpireObstacles() {
	f.inspector.mu.Lock()
	defer f.inspector.mu.Unlock()
	f.inspector.due = time.Time{}
}
