package manifest

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestTheLineOfAKey(t *testing.T) {
	s := newSource("f", 10, []byte(`# comment
first: 1
twice: {"quoted" : 1, 'single': 2}
other: {twice: 1, "f:prefixed": 1}
prefixed: word
two words: 1
suffix-first: value`))

	for key, want := range map[string]string{
		"": "f:11", "first": "f:11", "quoted": "f:12", "single": "f:12", "f:prefixed": "f:13", "prefixed": "f:14",
		"two words": "f:15", "suffix-first": "f:16",
		"twice": "f:11", "absent": "f:11", "word": "f:11", "value": "f:11",
	} {
		assert.Equal(t, want, s.at(key), key)
	}
}
