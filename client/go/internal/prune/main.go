// Prune reduces a descriptor set of the schema to what the library uses. The result has a protobuf package of its own,
// so that a program can also link stubs of the whole schema.
package main

import (
	"io"
	"log"
	"os"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	descriptor "google.golang.org/protobuf/types/descriptorpb"
)

const roots = `SendRequest SendResponse ConsumeRequest ConsumeResponse CommitRequest GetClusterResponse
	CreateQueueRequest GetQueueRequest GetQueueResponse DeleteQueueRequest CreateGroupRequest`

// Messages that are not listed keep all their fields.
var fields = map[string]string{
	"Message": `body key headers message_id correlation_id reply_to content_type ttl_ms deliver_at_ms delay_ms
		priority tombstone`,
	"QueueSettings": `max_deliveries dead_letter_queue lease_ms redelivery_delay_ms retention max_age_ms max_messages
		max_bytes message_ttl_ms single_active_consumer expires_ms order_by_key dedup_window_ms partitions`,
	"SendRequest":        "queue producer_id sequence batch",
	"SendResponse":       "confirm",
	"Confirm":            "routed_copies unrouted_messages",
	"ConsumeRequest":     "subscribe settle leave cancel",
	"ConsumeResponse":    "subscribed deliveries settled partitions group_consumers lease_ms",
	"Subscribe":          "queue group credit resume name polls",
	"TransactionBatch":   "queue batch",
	"TransactionAcks":    "queue group run ranges",
	"Topology":           "cluster_id nodes feature_level",
	"Node":               "grpc_address",
	"Queue":              "shard_id settings",
	"CreateQueueRequest": "name settings",
	"DeleteQueueRequest": "name",
	"CreateGroupRequest": "queue group",
}

func main() {
	var set descriptor.FileDescriptorSet
	input, err := io.ReadAll(os.Stdin)
	check(err)
	check(proto.Unmarshal(input, &set))
	unused := map[string]proto.Message{}
	for _, file := range set.File {
		for _, message := range file.MessageType {
			unused[message.GetName()] = message
		}
		for _, enum := range file.EnumType {
			unused[enum.GetName()] = enum
		}
	}
	file := &descriptor.FileDescriptorProto{
		Name: new("skein/goclient/schema.proto"), Package: new("skein.goclient"), Syntax: new("proto3"),
		Options: &descriptor.FileOptions{GoPackage: new("skein/internal/pb")},
	}
	for names := strings.Fields(roots); len(names) > 0; names = names[1:] {
		switch found := unused[names[0]].(type) {
		case *descriptor.EnumDescriptorProto:
			file.EnumType = append(file.EnumType, found)
		case *descriptor.DescriptorProto:
			file.MessageType = append(file.MessageType, found)
			names = append(names, prune(found)...)
		}
		delete(unused, names[0])
	}
	output, err := proto.Marshal(&descriptor.FileDescriptorSet{File: []*descriptor.FileDescriptorProto{file}})
	check(err)
	_, err = os.Stdout.Write(output)
	check(err)
}

// prune drops a message's unused fields, and returns the types of the others.
func prune(message *descriptor.DescriptorProto) (types []string) {
	wanted := strings.Fields(fields[message.GetName()])
	message.Field = slices.DeleteFunc(message.Field, func(field *descriptor.FieldDescriptorProto) bool {
		return len(wanted) > 0 && !slices.Contains(wanted, field.GetName())
	})
	var oneofs int32
	for _, field := range message.Field {
		if name, ok := strings.CutPrefix(field.GetTypeName(), ".skein.broker.v1."); ok {
			types, field.TypeName = append(types, name), new(".skein.goclient."+name)
		}
		if field.OneofIndex != nil {
			oneofs = max(oneofs, *field.OneofIndex+1)
		}
	}
	message.OneofDecl = message.OneofDecl[:oneofs]
	message.NestedType = slices.DeleteFunc(message.NestedType, func(nested *descriptor.DescriptorProto) bool {
		return !slices.Contains(types, message.GetName()+"."+nested.GetName())
	})
	return types
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
