package cnitest_test

import "testing"

func TestTheExampleOfFakePod(t *testing.T) { testAnnotatedPod(t) }
