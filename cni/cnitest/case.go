package cnitest

import (
	_ "embed"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// casesTable has a line for each case, in the order of execution: group/name, strength, numbers of the
// rules in rules.tsv, profiles, needs (see [suite.unmet]), the rule in one sentence, and the fix,
// separated by tabs. [caseActions] has the code.
//
//go:embed cases.tsv
var casesTable string

// suiteCase is a line of cases.tsv with the function that tests its rule.
type suiteCase struct {
	CaseInfo
	profiles []Profile // empty: all
	needs    []string
	run      func(*caseEnv)
}

// Cases returns the cases for plugins of a profile, "" for all profiles, in the order of execution.
func Cases(p Profile) []CaseInfo {
	var infos []CaseInfo
	for _, c := range allCases() {
		if p == "" || c.suits(p) {
			infos = append(infos, c.CaseInfo)
		}
	}
	return infos
}

func (c suiteCase) suits(p Profile) bool {
	return len(c.profiles) == 0 || slices.Contains(c.profiles, p)
}

// allCases joins the lines of cases.tsv with their functions, in the order of execution.
func allCases() []suiteCase {
	actions := caseActions()
	var all []suiteCase
	for _, f := range parseTable(casesTable, 7) {
		c := suiteCase{CaseInfo: CaseInfo{Strength: Strength(f[1]), About: f[5], Fix: f[6]}, run: actions[f[0]]}
		c.Group, c.Name, _ = strings.Cut(f[0], "/")

		for number := range strings.SplitSeq(f[2], ",") {
			row, _ := strconv.Atoi(number) // a test compares them with the rules
			c.Rows = append(c.Rows, row)
		}
		if f[3] != "all" {
			for profile := range strings.SplitSeq(f[3], ",") {
				c.profiles = append(c.profiles, Profile(profile))
			}
		}
		if f[4] != "" {
			c.needs = strings.Split(f[4], ",")
		}

		all = append(all, c)
	}
	return all
}

// parseTable splits an embedded TSV table into rows of fields, skipping the header.
func parseTable(text string, columns int) [][]string {
	var rows [][]string
	for _, line := range strings.Split(strings.Trim(text, "\n"), "\n")[1:] {
		fields := strings.Split(line, "\t")
		if len(fields) != columns {
			panic("malformed line of an embedded table: " + line) // the tests read all
		}
		rows = append(rows, fields)
	}
	return rows
}

// caseActions returns the function of each case, by group/name. To learn which rule a function tests, look up its key
// in cases.tsv.
func caseActions() map[string]func(*caseEnv) {
	actions := map[string]func(*caseEnv){
		"protocol/result":             varied(protocolResult),
		"protocol/exit-status":        protocolExit,
		"protocol/error":              protocolError,
		"protocol/error-version":      protocolErrorVersion,
		"protocol/error-code":         protocolErrorCode,
		"protocol/undecodable":        protocolUndecodable,
		"protocol/unknown-command":    protocolUnknownCommand,
		"protocol/no-command":         protocolNoCommand,
		"protocol/missing-variables":  protocolMissing,
		"protocol/container-id":       protocolContainerID,
		"protocol/network-name":       protocolNetworkName,
		"protocol/interface-name":     protocolInterfaceName,
		"protocol/arguments":          protocolArguments,
		"protocol/optional-variables": protocolOptional,
		"protocol/unknown-keys":       protocolUnknownKeys,

		"version/answer":      versionAnswers,
		"version/echo":        versionEchoes,
		"version/environment": versionEnvironment,
		"version/unsupported": versionUnsupported,
		"version/known":       versionsKnown,

		"results/newer-keys":  resultsNewerKeys,
		"results/interfaces":  varied(resultsInterfaces),
		"results/sandbox":     resultsSandbox,
		"results/addresses":   resultsAddresses,
		"results/routes":      resultsRoutes,
		"results/abbreviated": resultsAbbreviated,
		"results/dns":         resultsDNS,

		"add/creates-interface":      varied(addCreates),
		"add/interface-up":           addUp,
		"add/reachable":              addReachable,
		"add/existing-interface":     addExisting,
		"add/repeated":               addRepeated,
		"add/after-del":              addAfterDel,
		"add/valid-names":            addValidNames,
		"add/second-interface":       addSecond,
		"add/failure-leaves-nothing": addFailureLeavesNothing,
		"add/failure-del":            addFailureDel,

		"del/succeeds":                    delSucceeds,
		"del/leaves-nothing":              varied(delLeavesNothing),
		"del/repeated":                    delRepeated,
		"del/never-added":                 delNeverAdded,
		"del/one-of-two":                  delOneOfTwo,
		"del/no-namespace":                delNoNamespace,
		"del/no-namespace-leaves-nothing": delNoNamespaceLeavesNothing,
		"del/masquerade":                  delMasquerade,
		"del/no-previous-result":          delNoPreviousResult,
		"del/optional-variables":          delOptional,

		"check/after-add":         varied(checkAfterAdd),
		"check/silent":            checkSilent,
		"check/without-addresses": checkWithoutAddresses,
		"check/changed-by-others": checkChangedByOthers,
		"check/interface-gone":    checkInterfaceGone,
		"check/interface-down":    checkInterfaceDown,
		"check/address-gone":      checkAddressGone,
		"check/route-gone":        checkRouteGone,
		"check/expectation":       checkExpectation,
		"check/rules-gone":        checkRulesGone,
		"check/settings-undone":   checkSettingsUndone,
		"check/reservation-gone":  checkReservationGone,

		"status/ready":            statusIsReady,
		"status/silent":           statusSilent,
		"status/environment":      statusEnvironment,
		"status/delegate-missing": statusDelegateMissing,
		"status/exhausted":        statusExhausted,
		"status/code":             statusCode,
		"status/not-binding":      statusNotBinding,

		"gc/succeeds":        gcSucceeds,
		"gc/silent":          gcSilent,
		"gc/keeps-valid":     varied(gcKeepsValid),
		"gc/other-network":   gcOtherNetwork,
		"gc/tag-key":         gcTagKey,
		"gc/removes-stale":   varied(gcRemovesStale),
		"gc/frees-addresses": gcFreesAddresses,
		"gc/empty-list":      gcEmptyList,

		"chaining/keeps-previous": chainingKeeps,
		"chaining/behind-another": chainingBehind,
		"chaining/check":          chainingCheck,
		"chaining/other-networks": chainingNetworks,

		"delegation/search-path":      delegationPath,
		"delegation/environment":      delegationEnvironment,
		"delegation/configuration":    delegationConfiguration,
		"delegation/result":           delegationResult,
		"delegation/both-families":    delegationFamilies,
		"delegation/standard-error":   delegationStderr,
		"delegation/type":             delegationType,
		"delegation/del-no-namespace": delegationDelGone,
		"delegation/add-error-del":    delegationAddErrorDel,
		"delegation/undo":             delegationUndo,

		"ipam/distinct":               ipamDistinct,
		"ipam/second-add":             ipamSecondAdd,
		"ipam/failure-leaves-nothing": ipamFailureLeavesNothing,
		"ipam/del-frees":              ipamDelFrees,
		"ipam/del-own":                ipamDelOwn,
		"ipam/hands-off":              ipamHandsOff,

		"concurrency/add":        concurrencyAdd,
		"concurrency/del":        concurrencyDel,
		"concurrency/storm":      runStorm,
		"concurrency/del-of-one": concurrencyDelOfOne,

		"faults/no-namespace":                addWithoutNamespace,
		"faults/no-namespace-leaves-nothing": addWithoutNamespaceLeavesNothing,
		"faults/lost-namespace":              lostNamespace,
		"faults/host-namespace":              hostNamespace,
		"faults/host-namespace-del":          hostNamespaceDel,
		"faults/recycled-namespace":          recycledNamespace,
		"faults/interface-removed":           interfaceRemoved,
		"faults/interface-renamed":           interfaceRenamed,
		"faults/host-interfaces-removed":     hostInterfacesRemoved,
		"faults/previous-empty":              previousEmpty,
		"faults/previous-other-version":      previousOtherVersion,
		"faults/previous-foreign":            previousForeign,
		"faults/previous-nonsense":           previousNonsense,
		"faults/delegate-missing":            delegateMissing,
		"faults/delegate-slow":               delegateSlow,
		"faults/delegate-noisy":              delegateNoisy,
		"faults/delegate-fails-late":         delegateEnds("reserves an address and then fails", "exit 1"),
		"faults/delegate-killed":             delegateEnds("reserves an address and is then killed", "kill -KILL $$"),
		"faults/delegate-hangs":              delegateHangs,
		"faults/state-read-only":             stateReadOnly,
		"faults/state-read-only-status":      stateReadOnlyStatus,
		"faults/state-full":                  stateFull,
		"faults/state-torn":                  stateTorn,
		"faults/killed-add":                  killEach(cni.CommandAdd),
		"faults/killed-del":                  killEach(cni.CommandDel),
	}

	for _, command := range []cni.Command{
		cni.CommandAdd, cni.CommandDel, cni.CommandCheck, cni.CommandGC, cni.CommandStatus,
	} {
		id := "delegation/" + strings.ToLower(string(command))
		actions[id+"-error"] = delegationFails(command)
		if command != cni.CommandAdd { // delegation/result tests it
			actions[id] = delegationForwards(command)
		}
	}

	for _, v := range cni.SupportedVersions() {
		actions["results/"+v] = resultsVersion(v)
	}
	return actions
}

// callValues are the parameters of the calls that a plugin could hard-code.
type callValues struct {
	ifname, network string
	id              string // container ID format, given the container's digest, the case's digest and a counter
	netns           string // a format for the name of the namespace
}

// vary runs a part of a case on a new node with other values, and names them in its findings.
func (p *caseEnv) vary(what string, v callValues, part func(*caseEnv)) {
	p.onNewNode("varied", func(q *caseEnv) {
		defer func() {
			if len(q.faults) > 0 {
				q.faults[0] = "with " + what + ": " + q.faults[0]
			}
		}()

		q.values = v
		part(q)
	})
}

// varied wraps a case so that, once it has passed, it runs again with the interface name of a secondary network and a
// CNI_NETNS that looks like /proc/PID/ns/net.
func varied(run func(*caseEnv)) func(*caseEnv) {
	return func(p *caseEnv) {
		run(p)

		v := p.values
		v.netns = "%s/ns/net"
		// The configuration of a chained plugin may name the interface.
		if p.target.Profile != ProfileChained || !strings.Contains(string(p.config.encode()), firstIfName) {
			v.ifname = otherIfName
		}

		if len(p.faults) == 0 {
			p.vary("CNI_IFNAME="+v.ifname+" and CNI_NETNS=…/ns/net", v, run)
		}
	}
}

// unmet returns why the target does not meet a requirement from cases.tsv, or "". need is a keyword or the minimum
// CNI version.
func (x *suite) unmet(need string) string {
	delegates := x.delegates()
	switch need {
	case "process":
		if x.target.Handler != nil {
			return "the plugin is a Handler in this process, and the case needs an executable"
		}
	case "delegate":
		if len(delegates) == 0 {
			return "the plugin has no delegate: the configuration does not name an ipam.type"
		}
	case "no delegate":
		if len(delegates) > 0 {
			return fmt.Sprintf("the plugin delegates to %v, which requires CNI_PATH", delegates)
		}
	case "range": // host-local ranges that a case can replace, or an IPAM plugin's own pool
		if !x.hostLocal() && x.target.Profile != ProfileIPAM {
			return "the configuration has no ipam.subnet or ipam.ranges that the case could replace"
		}
	case "files":
		if len(x.target.Dirs) == 0 && !strings.Contains(string(x.target.Config), Placeholder) {
			return "the directories with the plugin's state are not declared, and the configuration does not contain " +
				Placeholder
		}
	default:
		feature := map[string]string{
			"0.3.0": "lists in a result need", "0.4.0": "CHECK needs", "1.1.0": "STATUS and GC need",
		}[need]
		switch {
		case x.version >= need:
		case newest(x.versions) < need:
			return x.unsupportedVersion(need)
		default:
			return fmt.Sprintf("%s CNI %s or later, but the requests use %s%s",
				feature, need, x.version, x.versionReason)
		}
	}
	return ""
}

// unsupportedVersion returns the reason why requests of a version are not possible, or "".
func (x *suite) unsupportedVersion(version string) string {
	switch {
	case !slices.Contains(x.versions, version):
		return fmt.Sprintf("the plugin does not support version %s, only %v", version, x.versions)
	case x.limit.below(version):
		return x.limit.String()
	}
	return ""
}
