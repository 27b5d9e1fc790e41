<?xml version="1.0" encoding="UTF-8"?>
<testsuites name="cnitest sample" tests="13" failures="1" errors="1" skipped="8" time="3.210">
  <testsuite name="protocol" tests="1" failures="0" errors="0" skipped="0" time="0.020">
    <properties>
      <property name="profile" value="interface"></property>
      <property name="versions" value="0.4.0 1.0.0"></property>
      <property name="seed" value="42"></property>
    </properties>
    <testcase name="result" classname="sample.protocol" time="0.020"></testcase>
  </testsuite>
  <testsuite name="del" tests="3" failures="1" errors="0" skipped="0" time="1.274">
    <properties>
      <property name="profile" value="interface"></property>
      <property name="versions" value="0.4.0 1.0.0"></property>
      <property name="seed" value="42"></property>
    </properties>
    <testcase name="succeeds" classname="sample.del" time="0.020"></testcase>
    <testcase name="masquerade" classname="sample.del" time="1.234">
      <system-out>warning&#xA;rule: DEL without CNI_NETNS removes the rules that ipMasq added. (should; CNI specification, rule 20 (section 1, plugin configuration objects), rule 56 (section 2, DEL), rule 99 (section 2, GC))&#xA;seen: after ADD with ipMasq and a DEL without namespace, these are left:&#xA;  + node: nft chain ip nat CNI-8c6ce10d93eab21f2ac587cb&#xA;  + node: nft rule ip nat CNI-8c6ce10d93eab21f2ac587cb payload bitwise cmp match counter target and so on&#xA;  - node: route main 10.88.0.0/24 dev cnitest0&#xA;fix: name or comment masquerade rules so that DEL finds them by container ID and interface name, or take the addresses from prevResult, and tear them down without looking into the namespace</system-out>
    </testcase>
    <testcase name="repeated" classname="sample.del" time="0.020">
      <failure message="A second DEL of an attachment succeeds." type="must">rule: A second DEL of an attachment succeeds. (must; CNI specification, rule 57 (section 2, DEL))&#xA;seen: the second DEL: exit status 1, stdout {&#34;code&#34;: 999, &#34;msg&#34;: &#34;Link &lt;eth0&gt; not found &amp; �[31mred�&#34;}&#xA;fix: treat missing objects as removed</failure>
    </testcase>
  </testsuite>
  <testsuite name="faults" tests="1" failures="0" errors="1" skipped="0" time="0.020">
    <properties>
      <property name="profile" value="interface"></property>
      <property name="versions" value="0.4.0 1.0.0"></property>
      <property name="seed" value="42"></property>
    </properties>
    <testcase name="killed-add" classname="sample.faults" time="0.020">
      <error message="no space left on device"></error>
    </testcase>
  </testsuite>
  <testsuite name="status" tests="7" failures="0" errors="0" skipped="7" time="0.140">
    <properties>
      <property name="profile" value="interface"></property>
      <property name="versions" value="0.4.0 1.0.0"></property>
      <property name="seed" value="42"></property>
    </properties>
    <testcase name="silent" classname="sample.status" time="0.020">
      <skipped message="the plugin does not support version 1.1.0, only [0.4.0 1.0.0]"></skipped>
    </testcase>
    <testcase name="error" classname="sample.status" time="0.020">
      <skipped message="the plugin does not support version 1.1.0, only [0.4.0 1.0.0]"></skipped>
    </testcase>
    <testcase name="exhausted" classname="sample.status" time="0.020">
      <skipped message="the plugin does not support version 1.1.0, only [0.4.0 1.0.0]"></skipped>
    </testcase>
    <testcase name="environment" classname="sample.status" time="0.020">
      <skipped message="the plugin does not support version 1.1.0, only [0.4.0 1.0.0]"></skipped>
    </testcase>
    <testcase name="code" classname="sample.status" time="0.020">
      <skipped message="the plugin does not support version 1.1.0, only [0.4.0 1.0.0]"></skipped>
    </testcase>
    <testcase name="delegate" classname="sample.status" time="0.020">
      <skipped message="the plugin does not support version 1.1.0, only [0.4.0 1.0.0]"></skipped>
    </testcase>
    <testcase name="binding" classname="sample.status" time="0.020">
      <skipped message="the plugin does not support version 1.1.0, only [0.4.0 1.0.0]"></skipped>
    </testcase>
  </testsuite>
  <testsuite name="gc" tests="1" failures="0" errors="0" skipped="1" time="0.020">
    <properties>
      <property name="profile" value="interface"></property>
      <property name="versions" value="0.4.0 1.0.0"></property>
      <property name="seed" value="42"></property>
    </properties>
    <testcase name="silent" classname="sample.gc" time="0.020">
      <skipped message="the plugin delegates to no other"></skipped>
    </testcase>
  </testsuite>
</testsuites>
