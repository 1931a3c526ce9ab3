// The messages agree with the proto files, and the decoder takes any bytes.

package quorate

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
)

// protoFields maps "message.field", in lower case and without underscores, to its tag.
func protoFields() map[string]string {
	tags := map[string]string{}
	field := regexp.MustCompile(`^ +(?:\w+ )?([\w.]+) (\w+) = (\d+);`)
	for _, file := range []string{"kv", "error", "cluster", "placement", "admin"} {
		var scopes []string
		for line := range strings.Lines(string(must(os.ReadFile("../../proto/quorate/v1/" + file + ".proto")))) {
			words := strings.Fields(line)
			if parts := field.FindStringSubmatch(line); parts != nil {
				name := strings.ToLower(strings.Join(scopes, "") + "." + strings.ReplaceAll(parts[2], "_", ""))
				tags[name] = parts[3] + map[string]string{"fixed64": ",fixed64", "sint64": ",sint64"}[parts[1]]
			} else if strings.HasSuffix(line, "{\n") {
				scopes = append(scopes, map[string]string{"message": words[1]}[words[0]])
			} else if strings.TrimSpace(line) == "}" {
				scopes = scopes[:len(scopes)-1]
			}
		}
	}
	return tags
}

func TestTagsAreThoseOfTheProtoFiles(t *testing.T) {
	tags, message := protoFields(), ""
	for line := range strings.Lines(string(must(os.ReadFile("messages.go")))) {
		words := strings.Fields(strings.ToLower(line))
		if strings.HasPrefix(line, "type ") {
			message = words[1]
		} else if strings.Contains(line, "`pb:") && !strings.HasPrefix(message, "google") {
			name := message + "." + words[0]
			equal(t, name+words[2], fmt.Sprintf("%s`pb:%q`", name, tags[name]))
		}
	}

	for _, m := range []*method{
		methodStatus, methodGet, methodBatchGet, methodWrite, methodDeleteRange, methodScan, methodWatch, methodKeyHistory,
		methodCheckRanges, methodLocate, methodListKeyspaces,
	} {
		_, name, _ := strings.Cut(strings.ToLower(m.path[1:]), "/")
		equal(t, fmt.Sprint(m.clusterField), tags[name+"request.clusterid"])
		equal(t, strings.TrimPrefix(fmt.Sprint(m.idField), "0"), tags[name+"request.requestid"])
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(encode(&writeResponse{Done: &writeResponseDone{1, 2, []int64{-1, 0, 1 << 62}}}))
	f.Add(encode(&watchResponse{Changes: []keyVersion{{"a", []byte{}, 1, 2}, {Key: "b"}}, Resolved: 3}))
	f.Add(encode(&answerBatch{Answers: []numberedAnswer{{Failure: &numberedAnswerFailure{Message: "text"}}}}))
	f.Fuzz(func(t *testing.T, data []byte) {
		failureOfStatus("a", "", data)
		survives[answerBatch](t, data)
		survives[batchGetResponse](t, data)
		survives[errorDetail](t, data)
		survives[listKeyspacesResponse](t, data)
		survives[locateResponse](t, data)
		survives[scanResponse](t, data)
		survives[statusResponse](t, data)
		survives[watchResponse](t, data)
		survives[writeResponse](t, data)
	})
}

func survives[M any](t *testing.T, data []byte) {
	var first, second M
	if decode(data, &first) == nil {
		is(t, decode(encode(&first), &second), nil)
		equal(t, second, first)
	}
}
